package userfile

import (
	"errors"
	"io"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// Some FUSE servers, such as bindfs and mergerfs, identify files by their paths. After another node has renamed, removed or replaced an
// open file, they still read it, but describe whatever is at its path. The kernel then also shares one page cache between the file and its
// replacement. Such a file is detached: it is read past the page cache, and its header stands in for its attributes.

// minHeader covers the superblock of a squashfs and the header of a SIF, with their creation time or UUID.
const minHeader = 128

// attributeTimeout is more than the second for which FUSE servers let the kernel cache attributes by default.
const attributeTimeout = 3 * time.Second

var errDetached = errors.New("the attributes are not those of the open file")

// isDetached interprets the result of stat.
func (f *File) isDetached(now Entry, statErr error) bool {
	if !f.mayDetach {
		return false
	}
	if statErr != nil {
		return errors.Is(statErr, unix.ENOENT) || errors.Is(statErr, unix.ESTALE)
	}
	return now.Number != f.want.Number
}

// detach makes all further reads use readDetached. It returns ErrChanged if the header has not been read.
func (f *File) detach(file *os.File) error {
	header, ok := f.guard.header()
	if !ok {
		return ErrChanged
	}
	var flagErr error
	err := control(file, func(fd int) { _, flagErr = unix.FcntlInt(uintptr(fd), unix.F_SETFL, unix.O_DIRECT) })
	if err != nil || flagErr != nil {
		return ErrChanged
	}
	f.header.Store(&header)
	return nil
}

// readDetached reads up to the end of the opened version. Servers that open the path again for each read fail the check of the header.
func (f *File) readDetached(file *os.File, p []byte, off int64) (int, error) {
	p = p[:max(0, min(int64(len(p)), f.want.Size-off))]
	n, err := file.ReadAt(p, off)
	// The kernel ends reads at the size of a smaller replacement. Once the cached attributes expire, it asks for those of the open file.
	for deadline := time.Now().Add(attributeTimeout); err == io.EOF && time.Now().Before(deadline); {
		time.Sleep(attributeTimeout / 30)
		n, err = file.ReadAt(p, off)
	}
	if err == nil {
		err = f.header.Load().compare(file)
	}
	if err == io.EOF {
		err = ErrChanged
	}
	return n, err
}
