package hostpath

import (
	"fmt"
	"hash/fnv"
	"io"
	"os"
	"syscall"
	"time"
)

// ListingTTL is how long a task may reuse another task's listing of an image directory without checking the files again. The TTL is long
// enough for tasks that start together. It equals the time for which nodes without agents wait for each other.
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

// OnThisNode returns a string that is equal for all processes on a node that see the same version of a file, or the same directory.
func (v Version) OnThisNode() string {
	if v.IsDir() {
		return fmt.Sprint(v.st.Ino)
	}
	return fmt.Sprint(v.st.Ino, v.st.Size, v.st.Mtim, v.st.Ctim)
}

// A Key selects the format of the string that Version.OnAllNodes returns. There is one Key for each use of the string. Nodes
// with different releases of muster must compute the same string, so never change the fields or the format of a released Key.
type Key int

const (
	// TasksKey identifies the swarm formed by the tasks of one launch. Copies of a file get the same string if their size and
	// modification time are equal. Copies of a directory count as different images.
	TasksKey Key = iota
	// LeaseKey identifies the job that the agents run for a launch. Tasks can join the job for as long as it runs, and the file may be
	// rebuilt in that time. The string therefore includes the change time, which differs even if the size and modification time do not.
	LeaseKey
	// StepKey identifies the image of a job step whose nodes all see the same file. The string includes a file's change time.
	StepKey
	// StepCopiesKey is like StepKey, for nodes that may each have their own copy of the file. Instead of the change time, the
	// string includes a hash of the file's beginning and end.
	StepCopiesKey
)

// OnAllNodes returns a string that is equal on all nodes that may share one download of the file or directory. The parameter k
// selects the format. The string is empty for the zero Version.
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
