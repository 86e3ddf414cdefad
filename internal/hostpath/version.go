package hostpath

import (
	"fmt"
	"hash/fnv"
	"io"
	"os"
	"syscall"
	"time"
)

// ListingTTL is how long a listing of an image directory may be reused without checking the files again. It lets tasks that start together
// share one listing. The value matches how long nodes wait for each other when they share a download without agents.
const ListingTTL = 5 * time.Second

// A Version is the state of an image file or a directory at one moment. Processes compare versions to decide whether they may share a
// mount or a download. An image in a registry has the zero Version.
type Version struct {
	path string
	st   syscall.Stat_t
}

// VersionOf returns the current version of a path. It bypasses the attribute cache of a network file system.
func VersionOf(path string) (Version, error) {
	if path != "" {
		Refresh(path)
	}
	info, err := os.Stat(path)
	if err != nil {
		return Version{}, err
	}
	if !info.IsDir() && !info.Mode().IsRegular() {
		// Do not open special files, because opening a device can have side effects.
		return Version{path, *info.Sys().(*syscall.Stat_t)}, nil
	}
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return Version{}, err
	}
	defer f.Close()
	return VersionOfFile(f)
}

// VersionOfFile returns the version of a file that the caller has just opened.
func VersionOfFile(f *os.File) (Version, error) {
	info, err := f.Stat()
	if err != nil {
		return Version{}, err
	}
	return Version{f.Name(), *info.Sys().(*syscall.Stat_t)}, nil
}

// IsDir reports whether the path is a directory. A directory's version says nothing about the files in it.
func (v Version) IsDir() bool { return v.st.Mode&syscall.S_IFMT == syscall.S_IFDIR }

// OnThisNode returns a version ID that processes on one node can compare. A file's ID changes when the file is modified or replaced. A
// directory's ID changes only when the directory is replaced.
func (v Version) OnThisNode() string {
	if v.IsDir() {
		return fmt.Sprint(v.st.Ino)
	}
	return fmt.Sprint(v.st.Ino, v.st.Size, v.st.Mtim, v.st.Ctim)
}

// A Key selects the format of the version ID that Version.OnAllNodes returns. Never change a released format, because nodes that run
// different releases of muster must compute the same ID.
type Key int

const (
	// TasksKey is used by tasks that start together and share a download without agents. With this key, OnAllNodes compares files by size
	// and modification time, so nodes may each have their own copy. Directories must also have the same ctime, so copies do not match.
	TasksKey Key = iota
	// LeaseKey is used by tasks that ask the agents to stage an image. More tasks can join the staging operation later, possibly after the
	// file was rebuilt with the same size and modification time. The version ID therefore includes the file's ctime.
	LeaseKey
	// StepKey is used for the image of a job step whose nodes all see the same file. The version ID includes the file's ctime.
	StepKey
	// StepCopiesKey is like StepKey, for nodes that may each have their own copy of the file. Copies differ in ctime, so the version ID
	// includes a hash of the file's beginning and end instead.
	StepCopiesKey
)

// OnAllNodes returns a version ID in the format k. Nodes that compute the same ID may share one download of the file or directory. The ID
// is empty for the zero Version.
func (v Version) OnAllNodes(k Key) string {
	st, forStep := v.st, k == StepKey || k == StepCopiesKey
	switch {
	case v == Version{}:
		return ""
	case v.IsDir() && forStep:
		return fmt.Sprintf("%d-%d", st.Size, st.Mtim.Nano())
	case v.IsDir():
		return fmt.Sprintf(" %d %d %d", st.Ctim.Sec, st.Size, st.Mtim.Sec)
	case k == TasksKey:
		return fmt.Sprintf(" %d %d", st.Size, st.Mtim.Sec)
	case k == LeaseKey:
		return fmt.Sprintf(" %d %d %v", st.Size, st.Mtim.Sec, st.Ctim)
	case k == StepKey:
		return fmt.Sprintf("%d-%d-%d", st.Size, st.Mtim.Nano(), st.Ctim.Nano())
	}
	return fmt.Sprintf("%d-%d-%x", st.Size, st.Mtim.Nano(), v.sampleHash())
}

// sampleSize is how many bytes are hashed at each end of an image file, where its headers and tables are.
const sampleSize = 64 << 10

// sampleHash hashes the first and the last sampleSize bytes of the file. It ignores errors, because they are reported when the
// image is opened afterwards.
func (v Version) sampleHash() uint64 {
	sum := fnv.New64a()
	f, err := os.OpenFile(v.path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return sum.Sum64()
	}
	defer f.Close()
	for _, at := range []int64{0, max(0, v.st.Size-sampleSize)} {
		_, _ = io.Copy(sum, io.NewSectionReader(f, at, sampleSize))
	}
	return sum.Sum64()
}
