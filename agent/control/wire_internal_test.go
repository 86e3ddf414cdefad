package control

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
)

// patient has calls that do not end.
type patient struct{ Agent }

func (patient) Prestage(ctx context.Context, _ Caller, _ PrestageRequest, tell func(PrestageEvent) error) error {
	if err := tell(PrestageEvent{}); err != nil {
		return err
	}
	<-ctx.Done()
	return ctx.Err()
}

func (patient) Status(context.Context, Caller, StatusRequest) (Status, error) { return Status{}, nil }

// dialAs connects as another user, which the kernel takes from the thread.
func dialAs(uid int, socket string) (conn net.Conn, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // for good: the thread ends with the goroutine
		if _, _, e := unix.RawSyscall(unix.SYS_SETRESUID, ^uintptr(0), uintptr(uid), ^uintptr(0)); e != 0 {
			err = e
			return
		}
		conn, err = net.Dial("unix", socket)
	}()
	<-done
	return conn, err
}

// One user cannot take the agent's memory by calls that he does not end, nor keep others from it.
func TestCallsOfAUser(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root")
	}
	socket := fmt.Sprintf("@muster-control-test-%d", os.Getpid())
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	s := New(patient{}, nil)
	var wg sync.WaitGroup
	wg.Go(func() { _ = s.Serve(l) })
	defer wg.Wait()
	defer s.Stop()
	as := func(uid int) *Client {
		conn, err := grpc.NewClient("passthrough:///muster", grpc.WithTransportCredentials(peerCredentials{}), grpc.WithDefaultCallOptions(grpc.ForceCodecV2(codec{})),
			grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return dialAs(uid, socket) }))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		return &Client{conn: conn}
	}
	const greedy = 65533
	him := as(greedy)
	ctx, end := context.WithCancel(t.Context())
	defer end()
	begun := make(chan bool, maxOfUser)
	for range maxOfUser {
		wg.Go(func() { _ = him.Prestage(ctx, PrestageRequest{}, func(PrestageEvent) { begun <- true }) })
	}
	for range maxOfUser {
		<-begun
	}
	if _, err := him.Status(t.Context(), StatusRequest{}); err == nil || !strings.Contains(err.Error(), "has 256 calls") {
		t.Errorf("one more: %v", err)
	}
	for _, uid := range []int{0, greedy - 1} {
		if _, err := as(uid).Status(t.Context(), StatusRequest{}); err != nil {
			t.Errorf("uid %d: %v", uid, err)
		}
	}
	end()
	for giveUp := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		if _, err = him.Status(t.Context(), StatusRequest{}); err == nil || time.Now().After(giveUp) {
			break
		}
	}
	if err != nil {
		t.Errorf("after the calls have ended: %v", err)
	}
	if _, err := him.Status(t.Context(), StatusRequest{Job: strings.Repeat("x", maxRequest)}); err == nil {
		t.Error("a request of more than maxRequest bytes is taken")
	}
}

// A caller's deadline is his, although the server notices first and the agent says it in words of its own.
func TestDeadlineOfACall(t *testing.T) {
	over, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	err := fromStatus((&Server{}).toStatus(over, fmt.Errorf("host h1: %w", context.DeadlineExceeded)))
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("%v", err)
	}
	var said *Error // what ends a stage is said of the image
	if err := fromStatus((&Server{}).toStatus(t.Context(), fmt.Errorf("not staged: %w", context.DeadlineExceeded))); !errors.As(err, &said) {
		t.Errorf("%v", err)
	}
}

// An agent can be told to stop before its server's goroutine has run.
func TestStopBeforeServe(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := New(patient{}, nil)
	s.Stop()
	if err := s.Serve(l); err != nil {
		t.Error(err)
	}
}
