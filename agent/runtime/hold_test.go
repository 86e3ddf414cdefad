package runtime

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	specs "github.com/opencontainers/runtime-spec/specs-go"
	"golang.org/x/sys/unix"
)

// rerunAsVisitor runs the calling test again as an ordinary user, and reports whether it did.
func rerunAsVisitor(t *testing.T) bool {
	if testing.Short() {
		t.Skip("needs root")
	}
	if os.Geteuid() != 0 {
		return false
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, shared(t), "-test.run=^"+t.Name()+"$")
	cmd.Dir, cmd.WaitDelay = filepath.Dir(cmd.Path), closeWait
	cmd.Env = []string{"PATH=" + DefaultPath, "USER=visitor", "TMPDIR=" + cmd.Dir}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: visitor, Gid: visitor}}
	if err := os.Chown(cmd.Dir, visitor, visitor); err != nil {
		t.Fatal(err)
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
	return true
}

// held returns a Holding and the path of its root.
func held(t *testing.T, o HoldOptions) (*Holding, string) {
	t.Helper()
	o.Tree = tree
	h, err := Hold(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(h.Close)
	return h, fmt.Sprintf("/proc/%d/root", h.Pid)
}

func wantInFile(t *testing.T, file, text string) {
	t.Helper()
	if b, err := os.ReadFile(file); err != nil || !strings.Contains(string(b), text) {
		t.Errorf("%s lacks %q: %.200q, %v", file, text, b, err)
	}
}

func TestHoldingsShareALayer(t *testing.T) {
	if rerunAsVisitor(t) {
		return
	}
	layer := filepath.Join(os.TempDir(), "a,b:c")
	first, readOnly := held(t, HoldOptions{Layer: layer, ReadOnly: true})
	if err := os.WriteFile(readOnly+"/new", nil, 0o644); !errors.Is(err, unix.EROFS) {
		t.Errorf("writing to a read-only root: %v", err)
	}
	second, writable := held(t, HoldOptions{Layer: layer, RemapRoot: true})
	wantInFile(t, writable[:len(writable)-len("root")]+"uid_map", fmt.Sprintf(" 0 %10d", visitor))
	if err := os.WriteFile(writable+"/new", []byte("kept"), 0o644); err != nil {
		t.Fatal(err)
	}
	wantInFile(t, readOnly+"/new", "kept")
	first.Close()

	third, late := held(t, HoldOptions{Layer: layer})
	var a, b unix.Stat_t
	if err := cmp.Or(unix.Stat(writable, &a), unix.Stat(late, &b)); err != nil || a.Dev != b.Dev {
		t.Errorf("two overlays, %d and %d, use one layer: %v", a.Dev, b.Dev, err)
	}
	second.Close()
	third.Close()
	_, next := held(t, HoldOptions{Layer: layer})
	wantInFile(t, next+"/new", "kept")
}

func TestHoldingHasAccountAndDrivers(t *testing.T) {
	if rerunAsVisitor(t) {
		return
	}
	_, root := held(t, HoldOptions{
		ReadOnly: true, Workdir: "/work", Optional: []string{"/tmp"},
		Binds: []Bind{
			{Source: passwdFile, Target: passwdFile, ReadOnly: true, Optional: true},
			{Source: tree, Target: "/data", NoExec: true, NonRecursive: true},
			{Target: "/usr/share", Tmpfs: true},
		},
		Drivers: Drivers{
			Libraries: []string{"/driver/libcuda.so.1"},
			Hooks:     []specs.Hook{{Path: "/bin/sh", Args: []string{"sh", "-c", "cat >../root/state"}}},
		},
	})
	wantInFile(t, root+passwdFile, "\nvisitor:x:4242:4242:")
	wantInFile(t, root+groupFile, "\nvisitor:x:4242:")
	wantInFile(t, root+linkerCache, "/driver/libcuda.so.1")
	wantInFile(t, root+"/state", `"status":"creating"`)
	for _, dir := range []string{"/work", "/usr/share"} {
		if entries, err := os.ReadDir(root + dir); err != nil || len(entries) > 0 {
			t.Errorf("%s has %v, %v", dir, entries, err)
		}
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(root+"/data", &fs); err != nil || fs.Flags&unix.ST_NOEXEC == 0 {
		t.Errorf("flags of /data: %#x, %v", fs.Flags, err)
	}
}

func FuzzWithFilesService(f *testing.F) {
	const conf = "passwd: sss # no files\ngroup: files sss\nhosts: dns\n"
	if got := string(withFilesService([]byte(conf))); got != strings.Replace(conf, ":", ": files ", 1) {
		f.Errorf("got %q", got)
	}
	f.Add([]byte(conf))
	f.Fuzz(func(t *testing.T, conf []byte) {
		if once := withFilesService(conf); string(withFilesService(once)) != string(once) {
			t.Errorf("%q changes again", once)
		}
	})
}
