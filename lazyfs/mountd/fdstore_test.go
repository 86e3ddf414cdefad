package mountd_test

import (
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// asResumer is an errand: a keeper that only goes on with what systemd kept, until its standard input ends.
const asResumer = "MUSTER_TEST_RESUME"

func resumeUntilTold(string) error {
	k := mountd.NewKeeper(nil, os.Stderr)
	defer k.Close()
	k.Resume()
	fmt.Println("kept")
	_, err := io.Copy(io.Discard, os.Stdin)
	return err
}

// A fdStore stands in for systemd: what a service sends it with FDSTORE=1 it holds.
type fdStore struct {
	socket string
	mu     sync.Mutex
	held   map[string]*os.File
}

func startStore(t *testing.T) *fdStore {
	t.Helper()
	dir, err := os.MkdirTemp("", "n") // t.TempDir's names may be too long for a socket's
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	s := &fdStore{socket: filepath.Join(dir, "notify"), held: map[string]*os.File{}}
	l, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: s.socket, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for {
			buf, oob := make([]byte, 4096), make([]byte, 4096)
			n, on, _, _, err := l.ReadMsgUnix(buf, oob)
			if err != nil {
				return
			}
			s.told(t, string(buf[:n]), oob[:on])
		}
	}()
	t.Cleanup(func() {
		l.Close()
		<-ended
		for _, f := range s.held {
			f.Close()
		}
	})
	return s
}

func (s *fdStore) told(t *testing.T, text string, oob []byte) {
	said := map[string]string{}
	for _, line := range strings.Split(text, "\n") {
		name, value, _ := strings.Cut(line, "=")
		said[name] = value
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	name := said["FDNAME"]
	if said["FDSTOREREMOVE"] == "1" && s.held[name] != nil {
		s.held[name].Close()
		delete(s.held, name)
	}
	if said["FDSTORE"] != "1" {
		return
	}
	cms, err := unix.ParseSocketControlMessage(oob)
	if err != nil || len(cms) != 1 {
		t.Errorf("%q with %d control messages, %v", text, len(cms), err)
		return
	}
	fds, err := unix.ParseUnixRights(&cms[0])
	if err != nil || len(fds) != 1 {
		t.Errorf("%q with descriptors %v, %v", text, fds, err)
		return
	}
	f := os.NewFile(uintptr(fds[0]), name)
	if old := s.held[name]; old != nil { // systemd keeps one of two that are the same
		was, err := old.Stat()
		is, err2 := f.Stat()
		if err != nil || err2 != nil || !os.SameFile(was, is) {
			t.Errorf("%s is there already, and another: %v, %v", name, err, err2)
		}
		f.Close()
		return
	}
	s.held[name] = f
}

func (s *fdStore) names() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.held))
}

// copies duplicates the stored descriptors, which a notification may close at any time.
func (s *fdStore) copies(t *testing.T) map[string]*os.File {
	t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	files := map[string]*os.File{}
	for name, f := range s.held {
		fd, err := unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
		if err != nil {
			t.Fatal(err)
		}
		files[name] = os.NewFile(uintptr(fd), name)
	}
	return files
}

// wait waits until n descriptors are there.
func (s *fdStore) wait(t *testing.T, n int) {
	t.Helper()
	for end := time.Now().Add(time.Minute); len(s.names()) != n; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("systemd has %v, not %d", s.names(), n)
		}
	}
}

// service starts a keeper as systemd would, with what is in the store, and returns how to end it.
func (s *fdStore) service(t *testing.T, errand, arg string) (stop func(kill bool)) {
	t.Helper()
	cmd := exec.Command("sh", "-c", `LISTEN_PID=$$ exec "$0"`, "/proc/"+fmt.Sprint(os.Getpid())+"/exe")
	var names []string
	for name, f := range s.copies(t) {
		defer f.Close()
		names, cmd.ExtraFiles = append(names, name), append(cmd.ExtraFiles, f)
	}
	cmd.Env = append(os.Environ(), errand+"="+arg, "NOTIFY_SOCKET="+s.socket, fmt.Sprintf("LISTEN_FDS=%d", len(names)), "LISTEN_FDNAMES="+strings.Join(names, ":"))
	return startKeeper(t, cmd)
}

// All processes of a mount and the keeper die: with the descriptors that systemd holds, the next keeper goes on.
func TestKeptBySystemd(t *testing.T) {
	eachMode(t, func(t *testing.T) {
		dir, sum := picture(t, 4<<20, 0)
		systemd := startStore(t)
		m, err := start(t, order{Dir: dir}, nil)
		if err != nil {
			t.Fatal(err)
		}
		stop := systemd.service(t, asKeeper, m.Dir)
		for range 3 {
			systemd.wait(t, 5)
			stop(true)
			killAll(t, m.Dir)
			read := make(chan [32]byte, 1)
			go func() {
				if err := unix.Statfs(m.Dir, new(unix.Statfs_t)); err != nil { // what is read may be in the page cache
					t.Error(err)
				}
				read <- hash(t, m.Dir+"/data")
			}()
			time.Sleep(50 * time.Millisecond) // so that it waits, which it need not for the test to be right
			stop = systemd.service(t, asResumer, m.Dir)
			select {
			case got := <-read:
				if got != sum {
					t.Error("wrong content")
				}
			case <-time.After(time.Minute):
				t.Fatal("a reader hangs")
			}
		}
		// An orderly end leaves nothing in the store, and a keeper that finds the mount served leaves it alone, also when its parent
		// does not answer.
		stop(false)
		old := processes("server", m.Dir)
		parents := processes("parent", m.Dir)
		for _, pid := range parents {
			syscall.Kill(pid, syscall.SIGSTOP)
		}
		stop = systemd.service(t, asResumer, m.Dir)
		for _, pid := range parents {
			syscall.Kill(pid, syscall.SIGCONT)
		}
		if now := processes("server", m.Dir); !slices.Equal(now, old) {
			t.Errorf("servers were %v, are %v", old, now)
		}
		systemd.wait(t, 5)
		if busy, err := m.Unmount(t.Context()); busy || err != nil {
			t.Errorf("unmount: busy %v, %v", busy, err)
		}
		systemd.wait(t, 0)
		stop(false)
	})
}

// The parent dies, and the server just as the next parent begins: that one must look after the mount as others do.
func TestServerDiesAsParentTakesOver(t *testing.T) { eachMode(t, serverDiesAsParentTakesOver) }

func serverDiesAsParentTakesOver(t *testing.T) {
	dir, sum := picture(t, 1<<20, 0)
	m, err := start(t, order{Dir: dir}, nil)
	if err != nil {
		t.Fatal(err)
	}
	systemd := startStore(t) // a keeper, in case the server dies before it has handed over what the mount is
	stop := systemd.service(t, asKeeper, m.Dir)
	defer stop(false)
	for range 5 {
		old := processes("parent", m.Dir)
		kill(t, "parent", m.Dir)
		var next []int
		for end := time.Now().Add(soon); len(next) == 0 || slices.Equal(next, old); next = processes("parent", m.Dir) {
			if time.Now().After(end) {
				t.Fatal("no parent")
			}
		}
		for _, pid := range next {
			syscall.Kill(pid, syscall.SIGSTOP)
		}
		kill(t, "server", m.Dir)
		for _, pid := range next {
			syscall.Kill(pid, syscall.SIGCONT)
		}
		if hash(t, m.Dir+"/data") != sum {
			t.Error("wrong content")
		}
		for end := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
			cmd := again(t, "", asUpgrader, m.Dir)
			cmd.Stderr = nil
			out, err := cmd.CombinedOutput()
			if err == nil {
				break
			}
			if time.Now().After(end) {
				t.Fatalf("its parent does not listen: %s", out)
			}
		}
	}
}
