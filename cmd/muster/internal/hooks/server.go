package hooks

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
)

// The agent runs hooks for Slurm: a job waits for the prologs of all its nodes, and starting muster takes longer than most of them have to do. Slurm's scripts
// call a small program (jobhooks/slurm/spank/ask.c), which passes on arguments and environment, prints what the hook says, and runs muster itself when nobody
// here says how it has ended. Only who the agent runs as, root, is served: the environment of others says nothing of jobs.

const (
	heartbeatInterval = time.Second     // how often a caller is told that his hook is being run; he waits for five
	requestTimeout    = 5 * time.Second // a caller has so long to say what he wants
	maxHooks          = 64              // at a time
	maxRequest        = 4 << 20         // bytes of arguments and environment
)

// Socket is where the agent with this socket takes hooks.
func Socket(agent string) string { return filepath.Join(filepath.Dir(agent), "hooks.sock") }

// Serve runs hooks until ctx ends.
func (r *Runner) Serve(ctx context.Context) {
	l, err := control.Listen(Socket(r.AgentSocket))
	if err != nil {
		slog.Warn("Slurm's hooks start muster each time", "cause", err)
		return
	}
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	client, err := r.agentClient()
	if err != nil {
		slog.Warn("Slurm's hooks start muster each time", "cause", err)
		return
	}
	defer client.Close()
	places := make(chan struct{}, maxHooks)
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		select {
		case places <- struct{}{}:
			go func() {
				defer func() { <-places }()
				defer c.Close()
				r.serveHook(ctx, c, client)
			}()
		default:
			_ = c.Close()
		}
	}
}

// serveHook runs one hook. A caller who hears nothing of its end runs it himself.
func (r *Runner) serveHook(ctx context.Context, c net.Conn, client *control.Client) {
	who, err := control.AtOtherEnd(c)
	if err != nil || int(who.UID) != os.Geteuid() {
		return
	}
	args, environ, err := readRequest(c)
	if err != nil || disconnected(c) {
		return
	}
	h := *r
	h.environ, h.program, h.caller, h.agent = environ, args[0], who.PID, client
	run := h.servedHook(args[1:])
	if run == nil {
		return
	}
	said, says, err := os.Pipe()
	if err != nil {
		return
	}
	h.Out, h.Err = says, says
	passedOn := make(chan struct{})
	go func() {
		defer close(passedOn)
		defer said.Close()
		_, _ = io.Copy(hookText{c}, said)
	}()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		_, _ = c.Read(make([]byte, 1)) // nothing comes but his end
		cancel()
	}()
	done := make(chan byte, 1)
	go func() {
		code := h.finish(run(ctx))
		_ = says.Close()
		<-passedOn
		done <- byte(code)
	}()
	alive := time.NewTicker(heartbeatInterval)
	defer alive.Stop()
	for {
		select {
		case code := <-done:
			if ctx.Err() == nil { // else what it did was cut short
				_, _ = c.Write([]byte{0, '0' + code})
			}
			return
		case <-alive.C:
			_, _ = c.Write([]byte("\x00+"))
		}
	}
}

// disconnected reports whether a caller has gone. An agent that was stopped for a while finds questions of prologs that have given up since, and whose epilogs may be over:
// nobody would take away what it mounts for them.
func disconnected(c net.Conn) (left bool) {
	s, ok := c.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := s.SyscallConn()
	if err != nil {
		return true
	}
	err = raw.Control(func(fd uintptr) {
		n, _, err := unix.Recvfrom(int(fd), make([]byte, 1), unix.MSG_PEEK|unix.MSG_DONTWAIT)
		left = err == nil && n == 0 || errors.Is(err, unix.ECONNRESET)
	})
	return left || err != nil
}

var errNoHook = errors.New("not a hook")

// hookText writes what a hook says. A zero parts it from what the agent says of the hook.
type hookText struct{ to io.Writer }

func (t hookText) Write(p []byte) (int, error) {
	return t.to.Write(bytes.ReplaceAll(p, []byte{0}, []byte{'?'}))
}

// readRequest reads what a caller wants: the length of the rest, his arguments, an empty string, and the environment, each with a zero at its end.
func readRequest(c net.Conn) (args, environ []string, err error) {
	_ = c.SetReadDeadline(time.Now().Add(requestTimeout))
	defer c.SetReadDeadline(time.Time{}) //nolint:errcheck // then reading fails, which ends the hook
	head := make([]byte, 4)
	if _, err := io.ReadFull(c, head); err != nil {
		return nil, nil, err
	}
	size := binary.NativeEndian.Uint32(head)
	if size > maxRequest {
		return nil, nil, errNoHook
	}
	b := make([]byte, size)
	if _, err := io.ReadFull(c, b); err != nil {
		return nil, nil, err
	}
	all := strings.Split(string(b), "\x00")
	end := slices.Index(all, "")
	if end < 1 || end == len(all)-1 {
		return nil, nil, errNoHook
	}
	return all[:end], all[end+1 : len(all)-1 : len(all)-1], nil
}

// servedHook is what arguments of muster ask for, or nil when only muster itself can do it: what it is, or by which configuration, is not the agent's.
func (r *Runner) servedHook(args []string) func(context.Context) error {
	file := r.DefaultConfigFile
	if len(args) > 1 && args[0] == "--config" {
		file, args = args[1], args[2:]
	}
	own := r.ConfigFile
	if own == "" {
		own = r.DefaultConfigFile
	}
	if file != own {
		theirs, err := os.Stat(file)
		mine, err2 := os.Stat(own)
		if err != nil || err2 != nil || !os.SameFile(theirs, mine) {
			return nil
		}
	}
	if slices.ContainsFunc(r.environ, func(e string) bool { return strings.HasPrefix(e, "MUSTER_") }) {
		return nil
	}
	switch strings.Join(args, " ") {
	case "hook slurm prolog":
		return r.SlurmProlog
	case "hook slurm epilog":
		return r.SlurmEpilog
	case "hook slurm prolog-ctld":
		return r.SlurmPrologCtld
	case "hook slurm epilog-ctld":
		return r.SlurmEpilogCtld
	}
	return nil
}
