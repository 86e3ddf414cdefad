package prolog

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/controller"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
)

// finish logs a hook's error and returns its exit code.
func finish(c *hook.Call, err error) int {
	if err == nil {
		return 0
	}
	c.Logf("%v", err)
	return c.ExitCode(err)
}

const (
	heartbeatInterval = time.Second // ask.c gives up after five
	requestTimeout    = 5 * time.Second
	acceptRetry       = 50 * time.Millisecond
	maxHooks          = 64 // concurrent
)

// A Server runs Slurm's hooks in the agent.
type Server struct {
	hook.Call // what all hooks have in common
	// Settings, if not nil, gives the settings for each hook.
	Settings func() (config.Config, config.Snapshot)
}

// Serve runs hooks until ctx ends.
func (s *Server) Serve(ctx context.Context) {
	l, err := control.Listen(hook.Socket(s.Agent.Socket))
	if err != nil {
		slog.Warn("cannot serve Slurm's hooks; each will start its own muster process", "cause", err)
		return
	}
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	refusals := sync.Map{} // UIDs, each logged once
	slots := make(chan struct{}, maxHooks)
	for {
		c, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // out of descriptors
			time.Sleep(acceptRetry)
			continue
		}
		select {
		case slots <- struct{}{}:
			go func() {
				defer func() { <-slots }()
				defer c.Close()
				hook.LogPanic(func() { s.serveHook(ctx, c, &refusals) })
			}()
		default:
			_ = c.Close()
		}
	}
}

// serveHook runs one hook. A caller that gets no exit code runs the hook itself.
func (s *Server) serveHook(ctx context.Context, c net.Conn, refusals *sync.Map) {
	who, err := control.AtOtherEnd(c)
	if err != nil {
		return
	}
	h := new(s.Call)
	if s.Settings != nil {
		h.Config, h.Snapshot = s.Settings()
	}
	trusted := int(who.UID) == os.Geteuid()
	if !trusted && !controller.New(h).IsSlurmUser(ctx, who.UID) {
		if _, logged := refusals.Swap(who.UID, true); !logged {
			slog.Warn("hook refused: the caller is neither root nor hooks.slurm-user", "uid", who.UID)
		}
		return
	}
	args, environ, err := readRequest(c)
	if err != nil || disconnected(c) {
		return
	}
	h.Environ, h.Program, h.Caller = environ, args[0], who.PID
	var run func(context.Context) error
	if len(args) == 2 && args[0] == controller.NoticeCommand {
		run = func(ctx context.Context) error { return controller.New(h).ServeNotice(ctx, args[1], who.UID) }
	} else if trusted {
		run = servedHook(h, args[1:])
	}
	if run == nil {
		return
	}
	h.Out, h.Err = hookText{c}, hookText{c}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		_, _ = c.Read(make([]byte, 1)) // returns when the caller disconnects
		cancel()
	}()
	done := hook.InBackground(func() byte { return byte(finish(h, run(ctx))) })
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

// disconnected reports whether the caller has gone. An agent that was suspended finds requests from prologs that have
// given up and whose epilogs may be over: nothing would release what it mounted for them.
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

// hookText writes a hook's output without NUL, which the protocol reserves.
type hookText struct{ to io.Writer }

func (t hookText) Write(p []byte) (int, error) {
	return t.to.Write(bytes.ReplaceAll(p, []byte{0}, []byte{'?'}))
}

// readRequest returns the caller's arguments and environment.
func readRequest(c net.Conn) (args, environ []string, err error) {
	_ = c.SetReadDeadline(time.Now().Add(requestTimeout))
	defer c.SetReadDeadline(time.Time{}) // if resetting the deadline fails, a later read fails and ends the hook
	head := make([]byte, 4)
	if _, err := io.ReadFull(c, head); err != nil {
		return nil, nil, err
	}
	size := binary.NativeEndian.Uint32(head)
	if size > hook.MaxRequest {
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

// servedHook returns the hook that args select, or nil if it is another command or uses another configuration.
func servedHook(c *hook.Call, args []string) func(context.Context) error {
	file := config.DefaultFile
	if len(args) > 1 && args[0] == "--config" {
		file, args = args[1], args[2:]
	}
	if !config.SameFile(file, c.ConfigFile) {
		return nil
	}
	if slices.ContainsFunc(c.Environ, func(e string) bool { return strings.HasPrefix(e, "MUSTER_") }) {
		return nil
	}
	switch strings.Join(args, " ") {
	case "hook slurm prolog":
		return New(c).SlurmProlog
	case "hook slurm epilog":
		return New(c).SlurmEpilog
	case "hook slurm prolog-ctld":
		return controller.New(c).SlurmPrologCtld
	case "hook slurm epilog-ctld":
		return controller.New(c).SlurmEpilogCtld
	}
	return nil
}
