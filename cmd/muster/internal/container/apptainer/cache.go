package apptainer

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/google/renameio/v2"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/ztoc"
)

// A Cache is the real program's cache directory, which usually all nodes see.
type Cache string

// OpenCache returns the user's cache, and creates it if need be. It fails if muster cannot share it with the program.
func (s Site) OpenCache() (Cache, error) {
	if s.Release == 0 {
		return "", errors.New("the program's version is unknown")
	}
	c, err := s.cache()
	if err != nil {
		return "", err
	}
	for _, dir := range []string{c.path("oci-tmp"), c.path("oras"), c.Blobs(), c.workDir()} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return "", err
		}
	}
	parent := filepath.Dir(string(c))
	if err := unix.Access(parent, unix.W_OK); err != nil { // the program then ignores its cache
		return "", fmt.Errorf("%s: %w", parent, err)
	}
	return c, nil
}

func (s Site) cache() (Cache, error) {
	parent := cmp.Or(s.Getenv("CACHEDIR"), s.configDir())
	if parent == "" {
		return "", errors.New("the home directory is unknown")
	}
	dir, err := filepath.Abs(filepath.Join(parent, "cache"))
	return Cache(dir), err
}

// FindCaches returns the cache directories of Apptainer and SingularityCE. It omits any that is missing or has another owner.
func FindCaches() (found []Cache) {
	for _, s := range []Site{{}, {Singularity: true}} {
		var st unix.Stat_t
		c, err := s.cache()
		if err == nil && unix.Stat(string(c), &st) == nil && int(st.Uid) == os.Geteuid() && !slices.Contains(found, c) {
			found = append(found, c)
		}
	}
	return found
}

func (s Site) configDir() string {
	if dir := s.Getenv("CONFIGDIR"); dir != "" {
		return dir
	}
	home, name := account.Home(), ".apptainer"
	if s.Singularity {
		name = ".singularity"
	}
	ignoresVariable := s.Singularity || home == ""
	if who, err := user.Current(); err == nil && ignoresVariable {
		home = who.HomeDir
	}
	if home == "" {
		return ""
	}
	return filepath.Join(home, name)
}

func (c Cache) path(name string) string { return filepath.Join(string(c), name) }

// Blobs is the directory of layers and manifests, each named by its SHA-256 in hex. It is empty if c is.
func (c Cache) Blobs() string {
	if c == "" {
		return ""
	}
	return c.path("blob/blobs/sha256")
}

// workDir holds muster's own files. "cache list" ignores it, and "cache clean" removes it.
func (c Cache) workDir() string { return c.path("blob/muster") }

// Indexes is the directory of the layer indexes and startup profiles that belong to the cache's layers.
func (c Cache) Indexes() string { return filepath.Join(c.workDir(), "indexes") }

// Program names the program whose cache this is.
func (c Cache) Program() string {
	if own, _ := (Site{}).cache(); c == own {
		return "apptainer"
	}
	return "singularity"
}

// WatchCleaning returns a function that reports, once, whether the program has emptied the cache in the meantime.
func (c Cache) WatchCleaning() (wasCleaned func() bool, _ error) {
	if c == "" {
		return nil, errors.New("there is no cache")
	}
	probe := filepath.Join(c.workDir(), fmt.Sprint("cleaning-", os.Getpid()))
	if err := os.Mkdir(probe, 0o700); err != nil { // as at a quota
		return func() bool {
			_, err := os.Lstat(c.workDir())
			return errors.Is(err, fs.ErrNotExist)
		}, nil
	}
	return func() bool { return errors.Is(os.Remove(probe), fs.ErrNotExist) }, nil
}

// An Entry is the place of one SIF in the cache.
type Entry struct {
	Cache Cache
	Names []string // relative paths at which the program may have left it; a new one gets the first
}

// NamesByPlatform reports whether Converted needs the digest of the platform's manifest, and not that of its index.
func (s Site) NamesByPlatform() bool { return s.Singularity && s.Release >= 400 }

// Converted returns the entry for the conversion of an image.
func (s Site) Converted(c Cache, d ztoc.Digest) Entry {
	withArch := func(arch string) string { return "oci-tmp/" + ztoc.DigestOf([]byte(d.Hex()+arch)).Hex() }
	switch {
	case s.NamesByPlatform():
		return Entry{c, []string{"oci-tmp/sha256:" + d.Hex()}}
	case s.Singularity && s.Release >= 310:
		return Entry{c, []string{"oci-tmp/sha256." + d.Hex()}}
	case s.Singularity || s.Release < 102:
		return Entry{c, []string{"oci-tmp/" + d.Hex()}}
	}
	// In some releases, "exec" and "pull" spell the architecture differently. The first name is that of "exec".
	names := []string{withArch(runtime.GOARCH)}
	if runtime.GOARCH == "arm64" {
		names = append(names, withArch("arm64v8"))
	} else if s.Release < 104 {
		names = append(names, withArch(""))
	}
	if s.Release < 104 {
		slices.Reverse(names)
	}
	return Entry{c, names}
}

// Downloaded returns the entry for the SIF of an oras:// image.
func (c Cache) Downloaded(sif ztoc.Digest) Entry { return Entry{c, []string{"oras/" + string(sif)}} }

// Path is where a new SIF belongs.
func (e Entry) Path() string { return e.Cache.path(e.Names[0]) }

// Find returns the path of the SIF, or "" if it is not cached. It deletes one that is truncated, as after a power loss.
func (e Entry) Find() string {
	for _, name := range e.Names {
		file := e.Cache.path(name)
		info, err := freshStat(file)
		if err != nil || !info.Mode().IsRegular() {
			continue
		}
		if !isTruncated(file) {
			return file
		}
		if now, _ := os.Stat(file); os.SameFile(info, now) { // another task may have replaced it
			_ = os.Remove(file) // a conversion would not
		}
	}
	return ""
}

// freshStat is like os.Stat, but bypasses the caches of a network file system.
func freshStat(name string) (fs.FileInfo, error) {
	hostpath.Refresh(name)
	return os.Stat(name)
}

// freshOpen is like os.Open, but bypasses the caches of a network file system.
func freshOpen(name string) (*os.File, error) {
	hostpath.Refresh(name)
	return os.Open(name)
}

func (e Entry) workDir() string { return filepath.Join(e.Cache.workDir(), filepath.Base(e.Names[0])) }

// namings has one Site for each way in which the releases of Apptainer and SingularityCE name a conversion.
var namings = []Site{{Release: 104}, {Release: 103}, {Singularity: true}, {Singularity: true, Release: 310}, {Singularity: true, Release: 400}}

// IsOf reports whether the entry is the conversion of a digest.
func (e Entry) IsOf(d ztoc.Digest) bool {
	return slices.ContainsFunc(namings, func(s Site) bool { return slices.Equal(s.Converted(e.Cache, d).Names, e.Names) })
}

// Recorded returns the entry for the conversion of a digest, if the wrapper has written its record. Otherwise the entry has no names.
func (c Cache) Recorded(d ztoc.Digest) Entry {
	for _, site := range namings {
		if e := site.Converted(c, d); e.HasRecord() {
			return e
		}
	}
	return Entry{}
}

// linkOf returns the link that says where a URI has last led. All spellings of a name have one link.
func (c Cache) linkOf(uri string) string {
	scheme, _, _ := strings.Cut(uri, "://")
	if ref, err := origin.ParseReference(uri); err == nil {
		uri = scheme + "://" + ref.String()
	}
	return c.linkOfSpelling(uri)
}

func (c Cache) linkOfSpelling(uri string) string {
	return filepath.Join(c.workDir(), ztoc.DigestOf([]byte(runtime.GOARCH+" "+uri)).Hex()+".uri")
}

// existingLink is linkOf, unless only a release up to 0.4.0 has made a link, for this spelling.
func (c Cache) existingLink(uri string) string {
	link := c.linkOf(uri)
	if _, err := os.Lstat(link); err != nil {
		return c.linkOfSpelling(uri)
	}
	return link
}

// Remember records that a URI has led to this entry.
func (e Entry) Remember(uri string) {
	link, target := e.Cache.linkOf(uri), strings.Join(e.Names, " ")
	if recorded, _ := os.Readlink(link); recorded != target {
		_ = renameio.Symlink(target, link)
	}
}

// Forget deletes what Remember has recorded for a URI.
func (c Cache) Forget(uri string) {
	_ = os.Remove(c.linkOf(uri))
	_ = os.Remove(c.linkOfSpelling(uri))
}

// Last returns the entry that a URI has last led to. It has no names if there is none.
func (c Cache) Last(uri string) Entry {
	if c == "" {
		return Entry{}
	}
	names, _ := os.Readlink(c.existingLink(uri))
	return Entry{c, strings.Fields(names)}
}

// LastSince returns when the result of Last has changed, or the zero time.
func (c Cache) LastSince(uri string) time.Time {
	info, err := os.Lstat(c.existingLink(uri))
	if err != nil || c == "" {
		return time.Time{}
	}
	return info.ModTime()
}
