package runtime

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/gob"
	"errors"
	"io"
	"net"
	"os"

	"golang.org/x/sys/unix"
)

// A message travels between two processes of the same executable. It is encoded with gob because arguments, variables
// and paths are arbitrary bytes, which JSON would alter.
type message struct {
	// To a stage.
	Setup   *setup
	Hold    *holdSetup
	Spec    *Spec
	JobDirs []string // with Spec: the targets of the binds that its JobDirs have become
	Scratch string   // with Hold or Spec: a directory for the writable layer; Spec carries its lock
	Signal  int
	Clone   bool   // asks for a clone of the mount that the stage shares
	Cover   string // asks a viewer to mount on this directory of the host
	Narrow  bool   // with Cover: asks the viewer to replace the directory's mount with mounts of its files
	Largest int    // with Narrow: how many files to cover

	// From a stage.
	Mounted bool     // carries the FUSE descriptor or the clone, if any
	Limit   Limit    // with Mounted, from a holder
	Started *started // carries the master of a second terminal, if any
	Stopped bool     // a command in a session of its own has stopped
	Exited  *exited
	Remain  bool // with Exited, and then to the stage and an image server: the command has left processes
	Failed  *failure

	Follow int // to an image server: the lease lasts as long as this process

	// From an image server.
	Info []byte
	Last bool // the server is about to exit

	files []*os.File // the descriptors that came with it; the receiver closes them
}

type (
	started struct{ OwnSession bool }
	exited  struct{ Code, Signal int }
)

// A failure is an error in a message.
type failure struct {
	Code        int // 126 or 127 if the command is at fault, otherwise 0
	Text        string
	Unsupported bool
	NoSpace     bool
	Layer       bool
}

// file returns descriptor i of m, or nil.
func (m message) file(i int) *os.File {
	if i < len(m.files) {
		return m.files[i]
	}
	return nil
}

const (
	maxMessage = 16 << 20 // bytes; Linux limits arguments and environment to 6 MiB
	maxFiles   = 2
)

// A wire is one end of a connection. It allows one sender and one receiver at a time.
type wire struct{ conn *net.UnixConn }

// newWire takes over the socket f.
func newWire(f *os.File) (*wire, error) {
	c, err := net.FileConn(f)
	_ = f.Close()
	if err != nil {
		return nil, err
	}
	u, ok := c.(*net.UnixConn)
	if !ok {
		return nil, errors.New("not a Unix socket")
	}
	return &wire{u}, nil
}

// send writes the length of m together with the files that are not nil, and then m.
func (w *wire) send(m message, files ...*os.File) error {
	var body bytes.Buffer
	if err := gob.NewEncoder(&body).Encode(m); err != nil {
		return err
	}
	var rights []byte
	for _, f := range files {
		if f != nil {
			rights = append(rights, unix.UnixRights(int(f.Fd()))...)
		}
	}
	_, _, err := w.conn.WriteMsgUnix(binary.NativeEndian.AppendUint32(nil, uint32(body.Len())), rights, nil)
	if err == nil {
		_, err = w.conn.Write(body.Bytes())
	}
	return err
}

// receive waits for the next message. A failure that the other side reports is returned as the error.
func (w *wire) receive() (m message, err error) {
	var length [4]byte
	if m.files, err = readWithFiles(w.conn, length[:]); err != nil {
		return m, err
	}
	n := binary.NativeEndian.Uint32(length[:])
	if n > maxMessage {
		return m, errors.New("the arguments and environment are too large")
	}
	if err := gob.NewDecoder(io.LimitReader(w.conn, int64(n))).Decode(&m); err != nil {
		return m, err
	}
	if m.Failed != nil {
		return m, m.Failed.asError()
	}
	return m, nil
}

// await is receive, but closes w if ctx ends first.
func (w *wire) await(ctx context.Context) (message, error) {
	stop := context.AfterFunc(ctx, func() { _ = w.Close() })
	m, err := w.receive()
	if !stop() {
		closeFiles(m.files)
		return message{}, ctx.Err()
	}
	return m, err
}

// call sends a request and waits for the reply.
func (w *wire) call(ctx context.Context, m message, files ...*os.File) (message, error) {
	if err := w.send(m, files...); err != nil {
		return message{}, err
	}
	return w.await(ctx)
}

func (w *wire) Close() error { return w.conn.Close() }

// disconnected reports whether err means that the other side has closed the connection.
func disconnected(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, unix.EPIPE) || errors.Is(err, unix.ECONNRESET)
}

// readWithFiles reads once into p and returns the descriptors that were attached.
func readWithFiles(c *net.UnixConn, p []byte) (files []*os.File, err error) {
	oob := make([]byte, unix.CmsgSpace(4*maxFiles))
	n, oobn, _, _, err := c.ReadMsgUnix(p, oob)
	if err != nil {
		return nil, err
	}
	if n == 0 {
		return nil, io.EOF
	}
	control, err := unix.ParseSocketControlMessage(oob[:oobn])
	for _, c := range control {
		fds, _ := unix.ParseUnixRights(&c) // other control messages have none
		for _, fd := range fds {
			files = append(files, os.NewFile(uintptr(fd), "received"))
		}
	}
	return files, err
}

// pair creates a connection to a child process.
func pair() (ours *wire, theirs *os.File, err error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, os.NewSyscallError("socketpair", err)
	}
	theirs = os.NewFile(uintptr(fds[1]), "child")
	if ours, err = newWire(os.NewFile(uintptr(fds[0]), "parent")); err != nil {
		_ = theirs.Close()
		return nil, nil, err
	}
	return ours, theirs, nil
}
