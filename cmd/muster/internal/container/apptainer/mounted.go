package apptainer

import (
	"cmp"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// maxAliasLinks bounds the chain of symbolic links that may lead to an alias.
const maxAliasLinks = 8

// Aliases returns the directory in the cache that callers pass to NewAlias.
func (c Cache) Aliases() string { return filepath.Join(c.workDir(), "images") }

// NewAlias creates a symbolic link to target and returns the link's path, the alias. A container sees the alias as the path of
// its mounted image. The target is the image's SIF, which need not exist yet, so later commands can use the alias like the SIF.
// If there will be no SIF, the target is the image's URI. Each link has its own subdirectory of dir, so that the link can be
// replaced by the image inside the mount namespace.
func NewAlias(dir, name, target string) (string, error) {
	link := filepath.Join(dir, ztoc.DigestOf([]byte(target)).Hex()[:12], name)
	if current, _ := os.Readlink(link); current == target {
		return link, nil
	}
	if err := os.MkdirAll(filepath.Dir(link), 0o700); err != nil {
		return "", err
	}
	if err := os.Symlink(target, link); err != nil && !errors.Is(err, fs.ErrExist) {
		return "", err
	}
	return link, nil
}

// MissingTarget returns the final target of alias if alias is a dangling symbolic link. Otherwise it returns "".
func MissingTarget(alias string) (target string) {
	for range maxAliasLinks {
		next, err := os.Readlink(cmp.Or(target, alias))
		if err != nil {
			break
		}
		target = next
	}
	if _, err := os.Stat(alias); err == nil {
		return ""
	}
	return target
}

// EntryAt returns the cache entry whose SIF has the given path. It is the inverse of Entry.Path.
func EntryAt(sif string) Entry {
	kind := filepath.Dir(sif)
	return Entry{Cache(filepath.Dir(kind)), []string{filepath.Base(kind) + "/" + filepath.Base(sif)}}
}

// A Record identifies the image of a cache entry. The first job that mounts the image writes the record.
type Record struct {
	URI    string      // the image's URI, as given by the job that wrote the record
	Digest ztoc.Digest // the manifest or index digest from which the entry's name is derived
	Image  origin.Image
}

// Restore copies the manifest and the config into muster's cache, as an image of ref's repository. The record itself may name
// another repository that has the same image.
func (r Record) Restore(st *store.Store, ref origin.Reference) {
	r.Image.Ref = ref.WithDigest(r.Digest)
	image.Keep(st, r.Image, "")
}

func (e Entry) recordPath() string { return e.workDir() + ".json" }

// HasRecord reports whether a job has mounted the entry's image.
func (e Entry) HasRecord() bool {
	_, err := freshStat(e.recordPath())
	return err == nil
}

// Record reads the entry's record, and verifies the recorded image against the recorded digest.
func (e Entry) Record() (r Record, _ error) {
	if len(e.Names) == 0 {
		return r, fs.ErrNotExist
	}
	text, err := os.ReadFile(e.recordPath())
	if err != nil {
		return r, err
	}
	if err := json.Unmarshal(text, &r); err != nil {
		return r, err
	}
	ref, err := origin.ParseReference(r.URI)
	if err != nil {
		return r, err
	}
	if _, err := ztoc.ParseDigest(string(r.Digest)); err != nil {
		return r, err
	}
	r.Image, err = r.Image.Reread(ref.WithDigest(r.Digest), "")
	return r, err
}

// PutRecord writes the entry's record, unless a valid record exists already.
func (e Entry) PutRecord(r Record) error {
	if _, err := e.Record(); err == nil {
		return nil
	}
	text, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return e.Cache.writeFile(e.recordPath(), text)
}

// PutDocument adds a manifest or an image's configuration to the blobs.
func (c Cache) PutDocument(content []byte) error {
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))}
	if ref.Size == 0 || c.HasBlob(ref) {
		return nil
	}
	return c.writeFile(c.BlobPath(ref.Digest), content)
}

// writeFile replaces a file atomically. The temporary file is in workDir, which Apptainer's "cache list" ignores.
func (c Cache) writeFile(name string, content []byte) error {
	return renameio.WriteFile(name, content, 0o644, renameio.WithTempDir(c.workDir()))
}
