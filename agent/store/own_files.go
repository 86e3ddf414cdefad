package store

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// A user may name any directory as the cache, and may put files into it later. So a store is made only where every file is muster's, and
// it deletes a file only if muster writes such a name.

var (
	isTempName   = regexp.MustCompile(`^((` + warmTemp + `)?\d+-\d+|` + taskTemp + `[0-9a-f]{64}|` + unlinkedSocket + `[A-Z2-7]{26})$`).MatchString
	hasHash      = regexp.MustCompile(`[0-9a-f]{32}`).MatchString
	isRecordName = regexp.MustCompile(`^([0-9a-f]{64}|containerd-[0-9a-f]{32})$`).MatchString
)

// isKindDir reports whether muster makes a directory of that name in filesDir.
func isKindDir(name string) bool {
	return slices.Contains(kinds, Kind(name)) || Kind(name) == kindSeal ||
		slices.Contains([]string{plainDir, presenceDir, lockedDir}, filesDir+"/"+name)
}

// isOwn reports whether muster, or the file system, makes an entry with this path in a store. If so, enter says whether what is in it
// has to be checked too.
func (s *Store) isOwn(path string, e fs.DirEntry) (own, enter bool) {
	dir, name := filepath.Dir(path), e.Name()
	switch dir {
	case blobsDir:
		_, isBlob := parseBlobName(name)
		return isBlob, false
	case filesDir:
		return isKindDir(name) || path == inventoryFile, isKindDir(name)
	case imagesDir, pinsDir:
		return isRecordName(name), false
	case tmpDir:
		return isTempName(name), false
	}
	if filepath.Dir(dir) == filesDir {
		return hasHash(name), false
	}
	switch name {
	case blobsDir, filesDir, imagesDir, pinsDir, tmpDir:
		return e.IsDir(), true
	case "host":
		return isStartOf(`{"boot":`, s.path(name)), false
	case "usage":
		return isStartOf(usageMagic, s.path(name)), false
	case "lock", "lost+found":
		return true, false
	case "aliases", "importer", "mount.log", "mounts", "run", "state": // made by the store's users
		return true, false
	}
	return name == "format" || strings.HasPrefix(name, "format.") || strings.HasPrefix(name, "derived-"), false
}

// isStartOf reports whether a file begins with magic, or is empty, as after a power loss.
func isStartOf(magic, file string) bool {
	start := startOf(file, len(magic))
	return start != nil && strings.HasPrefix(magic, string(bytes.TrimRight(start, "\x00")))
}

// startOf returns up to n bytes of a regular file, or else nil.
func startOf(file string, n int) []byte {
	if st, err := os.Lstat(file); err != nil || !st.Mode().IsRegular() {
		return nil
	}
	f, err := os.Open(file)
	if err != nil {
		return nil
	}
	defer f.Close()
	start := make([]byte, n)
	n, _ = f.Read(start)
	return start[:n]
}

// checkOnlyOwnFiles refuses a directory without a version file, unless it is empty or has only the remains of a store. A cleaner may
// have left those, or another process may be making the store at this moment.
func (s *Store) checkOnlyOwnFiles() error {
	wasStore := string(startOf(s.path("usage"), len(usageMagic))) == usageMagic
	for dirs := []string{"."}; len(dirs) > 0; dirs = dirs[1:] {
		entries, err := os.ReadDir(s.path(dirs[0]))
		if err != nil {
			return err
		}
		for _, e := range entries {
			path := filepath.Join(dirs[0], e.Name())
			own, enter := s.isOwn(path, e)
			if !own {
				return fmt.Errorf("the directory holds other files (%s): choose an empty one", path)
			}
			if enter && !wasStore {
				dirs = append(dirs, path)
			}
		}
	}
	return nil
}

// hasControlFile reports whether muster has used a directory as a store. It opens nothing, because the directory may be another user's.
func hasControlFile(dir string) bool {
	return slices.ContainsFunc([]string{"format", "usage"}, func(name string) bool {
		_, err := os.Lstat(filepath.Join(dir, name))
		return err == nil
	})
}
