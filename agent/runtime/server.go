package runtime

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"
)

// frontVariable tells a Server's process which descriptor leads to the front.
const frontVariable = "_MUSTER_FRONT"

// A Server is the process that serves the image of one Session. It is separate from the front, so that the front can exit with the
// command while the command's children still read the image.
type Server struct {
	wire *wire
	cmd  *exec.Cmd
}

// StartServer starts this program with args, which must make it call AcceptFront. The server gets the caller's descriptors, since
// the image or the configuration may be one of them. The caller must call Close.
func StartServer(args []string) (*Server, error) {
	w, socket, err := pair()
	if err != nil {
		return nil, err
	}
	defer socket.Close()
	files := inherited()
	fd := files.add(socket)
	cmd := &exec.Cmd{
		Path: selfExe, Args: args, Env: append(os.Environ(), fmt.Sprintf("%s=%d", frontVariable, fd)),
		Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr, ExtraFiles: files,
	}
	if err := cmd.Start(); err != nil {
		_ = w.Close()
		return nil, fmt.Errorf("starting the image server: %w", blameFileLimit(err))
	}
	return &Server{w, cmd}, nil
}

// Serve hands the session's Device to the server, and returns the server's info once it has opened the image.
func (s *Server) Serve(ctx context.Context, session *Session) (info []byte, err error) {
	defer session.device.Close() // or reads would hang after the server's death
	m, err := s.wire.call(ctx, message{}, session.device)
	return m.Info, serverError(err)
}

// Release returns the server's final info. The session must be closed. If it has left processes, the server stays for them.
func (s *Server) Release(session *Session) (info []byte, err error) {
	m, err := s.wire.call(context.Background(), message{Remain: session.remain})
	if err == nil && session.remain {
		s.cmd = nil
	}
	return m.Info, serverError(err)
}

// Close waits for the server to exit, unless Release has left it running. An *exec.ExitError with an exit code means that the server
// has printed its error.
func (s *Server) Close() error {
	_ = s.wire.Close()
	if s.cmd == nil {
		return nil
	}
	return s.cmd.Wait()
}

func serverError(err error) error {
	if disconnected(err) {
		return errServerExited
	}
	return err
}

// A Front is a server's connection to the process that has started it.
type Front struct {
	wire    *wire
	device  chan *os.File
	release chan message
}

// AcceptFront is the other side of StartServer. The returned context ends when the front is done or has died.
func AcceptFront() (*Front, context.Context, error) {
	fd, err := strconv.Atoi(os.Getenv(frontVariable))
	if err != nil {
		return nil, nil, errors.New("only muster itself can start an image server")
	}
	_ = os.Unsetenv(frontVariable)
	w, err := newWire(os.NewFile(uintptr(fd), "front"))
	if err != nil {
		return nil, nil, err
	}
	inherited() // keeps the caller's descriptors from credential helpers
	f := &Front{wire: w, device: make(chan *os.File, 1), release: make(chan message, 1)}
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		defer cancel()
		m, err := w.receive()
		if err == nil {
			f.device <- m.file(0)
			m, err = w.receive()
		}
		m.Remain = m.Remain || err != nil // a killed front cannot tell
		f.release <- m
	}()
	return f, ctx, nil
}

// Device waits for the descriptor of the mounted tree. The caller closes it.
func (f *Front) Device(ctx context.Context) (*os.File, error) {
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case device := <-f.device:
		return device, os.NewSyscallError("setnonblock", syscall.SetNonblock(int(device.Fd()), false))
	}
}

// Serve tells the front that the image is open, and returns when the front is done. It reports whether processes may still use the mount.
func (f *Front) Serve(info func() []byte) (inUse bool) {
	// Until now, the keyboard has stopped and continued the pull. From now on, the command needs the server whatever happens to the job.
	_, _ = unix.Setsid()
	_ = f.wire.send(message{Info: info()})
	inUse = (<-f.release).Remain
	if inUse {
		releaseCallerFiles()
	}
	_ = f.wire.send(message{Info: info()})
	return inUse
}
