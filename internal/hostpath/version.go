package hostpath

import (
	"fmt"
	"io/fs"
	"os"
	"syscall"
	"time"
)

// ListingTTL is how long a task may use a directory's listing that another task has made, without checking the files again.
// Tasks that start together need no longer, and without agents their nodes wait as long for each other.
const ListingTTL = 5 * time.Second

// A Version is the state of an image file or a directory at one moment. It decides who may share a mount or a download.
// The zero Version is that of an image in a registry.
type Version struct{ st syscall.Stat_t }

// VersionOf returns the current version of a path. It opens the file, because NFS answers a plain stat from its cache.
func VersionOf(path string) (Version, error) {
	info, err := os.Stat(path)
	if err == nil && (info.IsDir() || info.Mode().IsRegular()) { // opening a device can have side effects
		info, err = statOpened(path)
	}
	if err != nil {
		return Version{}, err
	}
	return Version{*info.Sys().(*syscall.Stat_t)}, nil
}

func statOpened(path string) (fs.FileInfo, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return f.Stat()
}

// IsDir reports whether the path is a directory, whose version says nothing about the files in it.
func (v Version) IsDir() bool { return v.st.Mode&syscall.S_IFMT == syscall.S_IFDIR }

// OnThisNode is equal for the processes of one node that see the same version of a file, or the same directory.
func (v Version) OnThisNode() string {
	if v.IsDir() {
		return fmt.Sprint(v.st.Ino)
	}
	return fmt.Sprint(v.st.Ino, v.st.Size, v.st.Mtim, v.st.Ctim)
}

// OnAllNodes is equal on nodes that have the same directory, or copies of a file with the same size and modification time.
// Copies of a directory are different images, and only the change time tells them apart.
//
// Nodes with different releases must agree on the text of OnAllNodes and of Changed. Both begin with a blank, or are empty.
func (v Version) OnAllNodes() string {
	switch {
	case v == Version{}:
		return ""
	case v.IsDir():
		return fmt.Sprintf(" %d %d %d", v.st.Ctim.Sec, v.st.Size, v.st.Mtim.Sec)
	}
	return fmt.Sprintf(" %d %d", v.st.Size, v.st.Mtim.Sec)
}

// Changed extends OnAllNodes by a file's change time, which also tells apart builds of equal size and modification time.
func (v Version) Changed() string {
	if v == (Version{}) || v.IsDir() {
		return ""
	}
	return fmt.Sprint(" ", v.st.Ctim)
}
