package main

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// A program pauses, as for MPI or a GPU, and then runs a shell command that prints a line.
type program struct {
	pause   time.Duration
	command string
	flags   []string // of muster run
}

var echo = program{command: "echo"}

// args marks the end of the pause with a line. The shell outlives the output, so that its processes' usage can still be read.
func (p program) args() []string {
	return []string{"/bin/sh", "-ec", fmt.Sprintf("sleep %g; echo; %s; sleep 0.5", p.pause.Seconds(), p.command)}
}

// A timing is what one run of a program took until its output.
type timing struct {
	start  time.Duration // before the pause
	load   time.Duration // after the pause
	cpu    time.Duration
	memory int64 // peak resident bytes of muster's processes
}

// timeProgram runs cmd, whose arguments end with p.args.
func (s *site) timeProgram(cmd *exec.Cmd, p program) (t timing, _ error) {
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		return t, err
	}
	began := time.Now()
	if err := cmd.Start(); err != nil {
		return t, err
	}
	lines := bufio.NewReader(out)
	_, markErr := lines.ReadString('\n')
	resumed := time.Now()
	_, outputErr := lines.ReadString('\n')
	t.start, t.load = resumed.Sub(began)-p.pause, time.Since(resumed)
	t.cpu, t.memory = treeCPU(cmd.Process.Pid), treeMemory(cmd.Process.Pid, s.image.binary)
	_, _ = io.Copy(io.Discard, lines)
	if err := errors.Join(cmd.Wait(), markErr, outputErr); err != nil {
		return t, fmt.Errorf("%q: %w: %s", cmd.Args, err, &stderr)
	}
	return t, nil
}

// runOnNewNode times muster run with an empty cache and without an agent. env has more environment variables.
func (s *site) runOnNewNode(repo string, p program, env ...string) (timing, error) {
	h := s.Hosts[0]
	cache, err := os.MkdirTemp(h.Dir, "cache-")
	if err != nil {
		return timing{}, err
	}
	defer os.RemoveAll(cache)
	run := []string{s.image.binary, "--store-dir", cache, "--quiet", "--origin-plain-http", lab.OriginAddr, "run"}
	syscall.Sync()
	return s.timeProgram(h.Command("env", slices.Concat(env, run, p.flags, []string{s.Ref(repo)}, p.args())...), p)
}

// runOnTwoNodes runs a program on one new node and then on another, which finds the first one's indexes and startup profile.
func (s *site) runOnTwoNodes(repo string, p program) (first, next timing, err error) {
	location := filepath.Join(s.Hosts[0].Dir, "indexes")
	defer os.RemoveAll(location)
	setting := "MUSTER_INDEX_LOCATION=" + location
	first, err = s.runOnNewNode(repo, p, setting)
	if err == nil {
		next, err = s.runOnNewNode(repo, p, setting)
	}
	return first, next, err
}
