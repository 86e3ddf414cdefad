package runtime

import (
	"errors"
	"io"
	"os"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

// A relay copies a command's output to a file of the caller. The command writes into a pipe, or into a pseudo-terminal if the
// caller's file is a terminal.
type relay struct {
	writeEnd    *os.File
	readEnd     *os.File // is in non-blocking mode
	destination *os.File
	result      chan error // receives one value when the copying has ended
}

// maxBuffered is how many bytes a pipe can hold after an ordinary user has enlarged it, by Linux's default limit.
const maxBuffered = 1 << 20

// startRelay starts a relay whose write end belongs to the user uid. A pseudo-terminal is created in the file system at root.
func startRelay(destination *os.File, uid int, root string) (*relay, error) {
	open := os.Pipe
	if term.IsTerminal(int(destination.Fd())) {
		open = func() (*os.File, *os.File, error) { return openOutputTerminal(root, destination) }
	}
	readEnd, writeEnd, err := open()
	if err != nil {
		return nil, err
	}
	if err := writeEnd.Chown(uid, -1); err != nil {
		closeFiles([]*os.File{readEnd, writeEnd})
		return nil, err
	}
	r := &relay{writeEnd, readEnd, destination, make(chan error, 1)}
	go func() {
		err := r.copy()
		_ = readEnd.Close() // if the destination has failed, the command's next write now fails too
		r.result <- err
	}()
	return r, nil
}

// openOutputTerminal returns a pseudo-terminal that has the size of like and does not alter output. Its master is non-blocking.
func openOutputTerminal(root string, like *os.File) (master, slave *os.File, err error) {
	blocking, slave, err := openTerminal(root)
	if err != nil {
		return nil, nil, err
	}
	defer blocking.Close()
	copySize(blocking, like)
	_, _ = term.MakeRaw(int(slave.Fd())) // otherwise both terminals would add a carriage return to each line
	fd, err := unix.FcntlInt(blocking.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		_ = slave.Close()
		return nil, nil, err
	}
	_ = unix.SetNonblock(fd, true) // fails only for an invalid descriptor
	return os.NewFile(uintptr(fd), "master"), slave, nil
}

// copy passes output on until finish interrupts it, and then passes on what is still buffered. It cannot wait for the end of
// the file, because the command may have left processes behind that keep the write end open or go on writing.
func (r *relay) copy() error {
	_, err := io.Copy(struct{ io.Writer }{r.destination}, struct{ io.Reader }{r.readEnd}) // the structs force plain reads and writes
	if !errors.Is(err, os.ErrDeadlineExceeded) {
		return err
	}
	fd, buffer := int(r.readEnd.Fd()), make([]byte, maxBuffered)
	if err := unix.SetNonblock(fd, true); err != nil { // Fd may have cleared the flag
		return err
	}
	filled := 0
	for filled < len(buffer) {
		n, _ := unix.Read(fd, buffer[filled:])
		if n <= 0 {
			break
		}
		filled += n
	}
	if filled == 0 {
		return nil
	}
	_, err = r.destination.Write(buffer[:filled])
	return err
}

// finish waits until all that the command has written has reached the destination. A reader that has left is not an error.
func (r *relay) finish() error {
	_ = r.readEnd.SetReadDeadline(time.Now()) // fails if the copying has ended already
	if err := <-r.result; !errors.Is(err, unix.EPIPE) {
		return err
	}
	return nil
}
