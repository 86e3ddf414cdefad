package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// sample is a test package whose tests pass, skip, crash, hang or leave something behind.
const sample = `package sample

import (
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

func TestProcess(t *testing.T) {
	cmd := exec.Command("sleep", "600")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile("pid", []byte(strconv.Itoa(cmd.Process.Pid)), 0o644); err != nil {
		t.Fatal(err)
	}
}

func TestFile(t *testing.T) {
	if err := os.WriteFile(os.TempDir()+"/leaked-file", nil, 0o644); err != nil {
		t.Fatal(err)
	}
}

func TestMount(t *testing.T) {
	dir := os.TempDir() + "/leaked-mount"
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mount("leaked", dir, "tmpfs", 0, "size=1m"); err != nil {
		t.Fatal(err)
	}
}

func TestNothing(t *testing.T) {}

func TestHang(t *testing.T) { time.Sleep(time.Hour) }

func TestSkipped(t *testing.T) { t.Log("looking"); t.Skip("flux is not on PATH") }

func TestToolMissing(t *testing.T) { t.Skip("apptainer is not installed") }

func TestCrash(t *testing.T) { t.Log("last words"); syscall.Kill(os.Getpid(), syscall.SIGKILL) }

func TestEnvironment(t *testing.T) {
	for _, v := range os.Environ() {
		if strings.Contains(v, "of-the-user") {
			t.Error(v)
		}
	}
	if mask := syscall.Umask(0); mask != 0o022 || os.Getenv("MUSTER_SEED") != "7" {
		t.Errorf("umask %o, seed %q", mask, os.Getenv("MUSTER_SEED"))
	}
}
`

// userShell starts the gate as from the shell of a cluster's user.
const userShell = `umask 077; export GOCACHE=$(go env GOCACHE) MUSTER_SEED=7 PATH=$PWD/of-the-user:$PATH HOME=$PWD/of-the-user TMPDIR=$PWD/of-the-user
for name in no_proxy HTTPS_PROXY SLURM_JOB_ID APPTAINER_BIND MODULEPATH MUSTER_STORE_DIR LC_ALL TZ; do export $name=of-the-user; done
exec ./gate "$@"`

func TestGate(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root")
	}
	dir := t.TempDir()
	files := map[string]string{"go.mod": "module sample\n\ngo 1.27\n", "sample_test.go": sample, "of-the-user/.config/go/telemetry/mode": "off"}
	for name, text := range files {
		file := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(text), 0o644)); err != nil {
			t.Fatal(err)
		}
	}
	if out, err := exec.Command("go", "build", "-o", filepath.Join(dir, "gate"), ".").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for _, c := range []struct {
		run    string
		passes bool
		says   []string
	}{
		{"TestNothing|TestSkipped", true, []string{"skipped (1): flux is not on PATH\n    sample TestSkipped\n1 passed, 0 failed, 1 skipped\n"}},
		{"TestEnvironment", true, []string{"1 passed, 0 failed, 0 skipped\n"}},
		{"TestFile|TestMount|TestProcess", false, []string{"leaked-file", "left behind: mount ", "leaked-mount", "sleep 600"}},
		{"TestNothing|TestToolMissing", false, []string{"unexpected skip of sample TestToolMissing: apptainer is not installed", "1 passed, 1 failed"}},
		{"TestNothing|TestCrash", false, []string{"last words", "signal: killed", "1 passed, 1 failed"}},
		{"TestHang", false, []string{"FAIL sample: exit status 2; test timed out after 1s\n\trunning tests:\n\t\tTestHang (", "0 passed, 1 failed"}},
		{"TestThatDoesNotExist", false, []string{"0 passed, 0 failed"}},
	} {
		deadline := time.Now().Add(time.Hour)
		if c.run == "TestHang" {
			deadline = time.Now()
		}
		cmd := exec.Command("sh", "-c", userShell, "sh", "-deadline", deadline.Format(time.RFC3339), "-run", "^("+c.run+")$", ".")
		cmd.Dir, cmd.Env = dir, append(os.Environ(), within+"=1")
		out, err := cmd.CombinedOutput()
		if pid, err := os.ReadFile(dir + "/pid"); err == nil {
			exec.Command("kill", "-9", string(pid)).Run()
			os.Remove(dir + "/pid")
		}
		for _, want := range c.says {
			if c.passes != (err == nil) || !strings.Contains(string(out), want) {
				t.Errorf("%s: %v, want %q in:\n%s", c.run, err, want, out)
			}
		}
		if m, _ := os.ReadFile("/proc/self/mounts"); strings.Contains(string(m), "leaked-mount") {
			t.Error("the mount is visible outside its namespace")
		}
	}
}

// A call into a FUSE mount that nobody serves returns once the watchdog fires.
func TestWatchdogAbortsMounts(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root and FUSE")
	}
	dir := t.TempDir()
	dev, err := syscall.Open("/dev/fuse", syscall.O_RDWR|syscall.O_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer syscall.Close(dev)
	if err := syscall.Mount("stuck", dir, "fuse", 0, fmt.Sprintf("fd=%d,rootmode=40000,user_id=0,group_id=0", dev)); err != nil {
		t.Fatal(err)
	}
	defer syscall.Unmount(dir, syscall.MNT_DETACH)
	returned := make(chan error, 1)
	go func() { _, err := os.Stat(dir + "/file"); returned <- err }()
	if err := runWithWatchdog(exec.Command("sleep", "600"), filepath.Dir(dir), 100*time.Millisecond); err == nil {
		t.Error("the command was not killed")
	}
	select {
	case <-returned:
	case <-time.After(time.Minute):
		t.Error("the call is still blocked")
	}
}

// The background process keeps the output open, so that waiting for the killed command does not end.
func TestWatchdogGivesUpOnACommandThatDoesNotEnd(t *testing.T) {
	if testing.Short() {
		t.Skip("needs several seconds")
	}
	input, release, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer input.Close()
	defer release.Close()
	cmd := exec.Command("sh", "-c", "cat <&3 & wait")
	cmd.Stdout, cmd.ExtraFiles = new(strings.Builder), []*os.File{input}
	if err := runWithWatchdog(cmd, t.TempDir(), 2*time.Second); err == nil || !strings.Contains(err.Error(), "has not exited") {
		t.Error(err)
	}
}
