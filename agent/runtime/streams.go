package runtime

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

// streams are the standard input, output and error of a command that has no terminal of its own.
//
// They are normally the caller's. But many programs open /dev/stdout or its siblings, and the kernel then checks the permissions
// of the underlying file again. That check can fail if root runs a command as another user. The file must not be given to that
// user, whose ID may belong to somebody else on the node. So a stream that the user could not open is treated as follows:
//
//   - An anonymous pipe is made accessible to all users. It has no name, so only the processes that hold it can reach it.
//   - An input file is replaced by a copy in memory, in which the command can still seek.
//   - An output file or terminal is replaced by a relay.
type streams struct {
	files     [firstExtra]*os.File // indexed by the command's descriptor numbers
	inputCopy *os.File             // nil if the command reads the caller's input itself
	inputFrom int64                // the offset of standard input when it was copied
	relays    []*relay
}

// The permission bits of other users, which mayOpen shifts for the owner and the group.
const (
	mayRead  fs.FileMode = 0o4
	mayWrite fs.FileMode = 0o2
)

// openStreams returns the streams for p, whose root file system is root. If a stream cannot be replaced, the command gets the
// caller's, which it can still use through the descriptor.
func openStreams(p process, root string) streams {
	s := streams{files: [...]*os.File{os.Stdin, os.Stdout, os.Stderr}}
	if p.Unprivileged || p.UID == 0 {
		return s
	}
	for fd, f := range s.files {
		needed := mayWrite
		if f == os.Stdin {
			needed = mayRead
		}
		info, err := f.Stat()
		switch {
		case err != nil || p.mayOpen(info, needed):
		case isAnonymousPipe(f):
			_ = f.Chmod(0o666)
		case f == os.Stdin:
			s.copyInput(info)
		case info.Mode().IsRegular() || info.Mode().Type() == fs.ModeNamedPipe || term.IsTerminal(fd):
			s.relayOutput(fd, info, p.UID, root)
		}
	}
	return s
}

// mayOpen reports whether a file's mode gives the needed permission to the user of p.
func (p process) mayOpen(info fs.FileInfo, needed fs.FileMode) bool {
	st := info.Sys().(*syscall.Stat_t)
	switch {
	case int(st.Uid) == p.UID:
		needed <<= 6
	case int(st.Gid) == p.GID || slices.Contains(p.Groups, int(st.Gid)):
		needed <<= 3
	}
	return info.Mode()&needed != 0
}

func isAnonymousPipe(f *os.File) bool {
	var st unix.Statfs_t
	return unix.Fstatfs(int(f.Fd()), &st) == nil && st.Type == unix.PIPEFS_MAGIC
}

// maxInputCopy is the size in bytes of the largest input file that is copied into memory.
const maxInputCopy = 64 << 20

// copyInput replaces standard input by a copy with the same offset, if it is a regular file that is open only for reading.
func (s *streams) copyInput(info fs.FileInfo) {
	flags, err := unix.FcntlInt(os.Stdin.Fd(), unix.F_GETFL, 0)
	if err != nil || flags&unix.O_ACCMODE != unix.O_RDONLY || !info.Mode().IsRegular() || info.Size() > maxInputCopy {
		return
	}
	offset, err := os.Stdin.Seek(0, io.SeekCurrent)
	if err != nil {
		return
	}
	memory, err := memoryFile("stdin")
	if err != nil {
		return
	}
	n, err := io.Copy(memory, io.NewSectionReader(os.Stdin, 0, maxInputCopy+1)) // a file in /proc is longer than its size says
	if err == nil {
		_, err = memory.Seek(offset, io.SeekStart)
	}
	if err != nil || n > maxInputCopy {
		_ = memory.Close()
		return
	}
	s.files[0], s.inputCopy, s.inputFrom = memory, memory, offset
}

func memoryFile(name string) (*os.File, error) {
	fd, err := unix.MemfdCreate(name, unix.MFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	return os.NewFile(uintptr(fd), name), nil
}

// skipConsumedInput moves the offset of standard input by as much as the command has moved that of the copy. The move is relative,
// because the caller may have gone on reading the same descriptor meanwhile.
func (s *streams) skipConsumedInput() error {
	offset, err := s.inputCopy.Seek(0, io.SeekCurrent)
	if err == nil {
		_, err = os.Stdin.Seek(offset-s.inputFrom, io.SeekCurrent)
	}
	return err
}

// relayOutput replaces an output stream by a relay that the user uid can open. If standard output and error are the same file,
// they share one relay, which keeps their lines in order.
func (s *streams) relayOutput(fd int, info fs.FileInfo, uid int, root string) {
	for _, r := range s.relays {
		other, err := r.destination.Stat()
		if err == nil && os.SameFile(info, other) {
			s.files[fd] = r.writeEnd
			return
		}
	}
	r, err := startRelay(s.files[fd], uid, root)
	if err == nil {
		s.files[fd], s.relays = r.writeEnd, append(s.relays, r)
	}
}

// finish is called once the command has exited. It leaves the caller's files as if the command had used them directly: all
// output is written, and the next reader of the input continues where the command has stopped.
func (s *streams) finish() (err error) {
	for _, r := range s.relays {
		err = errors.Join(err, r.finish())
	}
	if s.inputCopy != nil {
		err = errors.Join(err, s.skipConsumedInput())
	}
	if err != nil {
		// The error is not wrapped, because ENOSPC would be reported as a full writable layer.
		return fmt.Errorf("passing on the command's standard streams: %v", err)
	}
	return nil
}
