package runtime

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/internal/await"
)

// A Lease is one rank's use of the mount that the ranks on a node share.
type Lease struct {
	Info []byte // what the server passed to Ranks.Serve

	server       *wire
	tree, userNS *os.File // root has no user namespace
	session      *Session // of Start
}

// Attach connects to the image server with the given name and waits until it has mounted the image. If there is none,
// Attach starts this program with args as the server. Those arguments must make the program call AcceptRanksWhile.
func Attach(ctx context.Context, name string, args []string) (*Lease, error) {
	at := rendezvousFor("image", name)
	listener, w, m, err := at.meet(ctx)
	if listener != nil {
		w, m, err = startServer(ctx, at, listener, args)
	}
	if err != nil {
		return nil, serverError(err)
	}
	return &Lease{Info: m.Info, server: w, tree: m.file(0), userNS: m.file(1)}, nil
}

var errServerExited = errors.New("the process that serves the image exited unexpectedly")

func startServer(ctx context.Context, at rendezvous, listener *os.File, args []string) (w *wire, m message, err error) {
	// Launchers wait until a rank's descriptors are closed. The server may outlive this rank, so it gets none of them.
	inherited()
	cmd := &exec.Cmd{
		Path: selfExe, Args: args, Stderr: struct{ io.Writer }{os.Stderr}, ExtraFiles: []*os.File{listener},
		SysProcAttr: &syscall.SysProcAttr{Setsid: true},
	}
	// Connect first: a server that never had a rank would never see its last one leave.
	if w, err = at.dial(ctx); err != nil {
		_ = listener.Close()
		return nil, m, err
	}
	err = cmd.Start()
	_ = listener.Close()
	if err != nil {
		_ = w.Close()
		return w, m, err
	}
	running, exited := context.WithCancel(ctx)
	go func() {
		defer exited()
		_ = cmd.Wait()
	}()
	m, err = w.await(ctx)
	if err != nil {
		_ = w.Close()
		_ = await.Sleep(running, time.Second) // this process copies the server's last messages
	}
	return w, m, err
}

// Start is like the function Start, but uses the shared mount. The session has no Device.
func (l *Lease) Start(ctx context.Context, o Options) (*Session, error) {
	s, err := start(ctx, setup{Options: o, Role: rank}, l.userNS, l.tree)
	l.session = s
	return s, err
}

// Release ends the lease and returns the server's current Info. The last rank waits until the server has exited. If the
// command has left processes, the lease lasts until they have exited.
func (l *Lease) Release() ([]byte, error) {
	defer l.server.Close()
	closeFiles([]*os.File{l.tree, l.userNS})
	ctx, cancel := context.WithTimeout(context.Background(), replyTimeout)
	defer cancel()
	var request message
	if l.session != nil && l.session.remain {
		request = message{Remain: true, Follow: l.session.pid}
	}
	m, err := l.server.call(ctx, request)
	if disconnected(err) {
		return nil, errServerExited
	}
	if m.Last {
		_, _ = l.server.await(ctx)
	}
	return m.Info, err
}

// StartShared is like Start, but for an image server: the session runs no command. Sessions with the same launch are
// in one user namespace, so that ranks with different images can communicate too.
func StartShared(ctx context.Context, o Options, launch string) (*Session, error) {
	if os.Geteuid() == 0 {
		return start(ctx, setup{Options: o, Role: mountOnly}, nil, nil)
	}
	member, userNS, err := rendezvousFor("userns", launch).join(ctx)
	if err != nil {
		return nil, err
	}
	defer userNS.Close()
	s, err := start(ctx, setup{Options: o, Role: mountOnly}, userNS, nil)
	if err != nil {
		member.Close()
		return nil, err
	}
	s.share = member
	go member.serve(s.userNamespace)
	return s, nil
}

func (s *Session) userNamespace() (*os.File, error) {
	return os.Open(fmt.Sprintf("/proc/%d/ns/user", s.pid))
}

// Ranks are the clients of an image server.
type Ranks struct {
	listener net.Listener
	admit    func(pid int) bool
	idle     context.Context // ends when the last rank has left
	setIdle  context.CancelFunc

	mu      sync.Mutex
	clients map[*wire]bool
	greet   func(*wire) error // nil until the image is mounted, or has failed to
	info    func() []byte
}

// AcceptRanksWhile starts accepting ranks in a process that Attach has started. The returned context ends when all ranks have
// disconnected. The function admit decides whether a connecting process may use this server, and is never called concurrently.
// Once admit has refused a process, that process and all later ones get a new server.
func AcceptRanksWhile(admit func(pid int) bool) (*Ranks, context.Context, error) {
	socket := os.NewFile(firstExtra, "ranks")
	defer socket.Close()
	l, err := net.FileListener(socket)
	if err != nil {
		return nil, nil, err
	}
	r := &Ranks{listener: l, admit: admit, clients: map[*wire]bool{}, info: func() []byte { return nil }}
	r.idle, r.setIdle = context.WithCancel(context.Background())
	go acceptEach(l, r.add)
	return r, r.idle, nil
}

// Serve gives every rank the mount of s, and returns when all have left.
func (r *Ranks) Serve(s *Session, info func() []byte) {
	r.mu.Lock()
	r.info = info
	r.mu.Unlock()
	r.answer(func(w *wire) error {
		tree, err := requestClone(s.wire)
		if err != nil {
			return err
		}
		defer tree.Close()
		var userNS *os.File
		if s.share != nil {
			if userNS, err = s.userNamespace(); err != nil {
				return err
			}
			defer userNS.Close()
		}
		return w.send(message{Info: info()}, tree, userNS)
	})
}

// Fail reports err to every rank, and returns when all have left.
func (r *Ranks) Fail(err error) { r.answer(func(*wire) error { return err }) }

func (r *Ranks) answer(greet func(*wire) error) {
	r.mu.Lock()
	r.greet = greet
	for w := range r.clients {
		r.greetLocked(w)
	}
	r.mu.Unlock()
	<-r.idle.Done()
}

func (r *Ranks) greetLocked(w *wire) {
	if r.greet == nil {
		return
	}
	if err := r.greet(w); err != nil {
		_ = w.send(message{Failed: asFailure(err)})
	}
}

func (r *Ranks) add(w *wire) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.idle.Err() != nil || !r.admit(int(w.peer().Pid)) {
		_ = r.listener.Close()
		_ = w.Close() // too late: this rank starts a new server
		return
	}
	r.clients[w] = true
	r.greetLocked(w)
	go func() {
		m, _ := w.receive() // Release, Exec, or the rank's death
		if m.Remain {
			r.sendInfo(w)
		}
		if m.Follow != 0 {
			awaitExit(m.Follow)
		}
		r.remove(w)
	}()
}

func (r *Ranks) sendInfo(w *wire) {
	r.mu.Lock()
	defer r.mu.Unlock()
	_ = w.send(message{Info: r.info()})
}

func (r *Ranks) remove(w *wire) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.clients, w)
	last := len(r.clients) == 0
	_ = w.send(message{Info: r.info(), Last: last})
	if !last {
		_ = w.Close()
		return
	}
	go func() { _, _ = w.receive() }() // keeps w open until the process exits, which that rank waits for
	_ = r.listener.Close()
	r.setIdle()
}
