package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"
)

// A runner runs jobs, and prints one line for each.
type runner struct {
	binaries *binaries
	env      []string
	timeout  time.Duration
	deadline time.Time // zero if there is none
	times    *times
}

// timedOut matches the list of tests that a test binary prints at its timeout.
var timedOut = regexp.MustCompile(`test timed out after .*(\n\t.*)*`)

// timeLeft returns the timeout of a package that starts now.
func (r runner) timeLeft() time.Duration {
	if r.deadline.IsZero() {
		return r.timeout
	}
	return min(r.timeout, max(time.Until(r.deadline).Round(time.Second), time.Second))
}

func (r runner) run(j job) *tally {
	count := newTally()
	count.short = j.short
	var used usage
	var log string
	err := isolated(func(dir string) (err error) {
		used = measure(func() { log, err = r.execute(j, dir, count) })
		return err
	})
	if err == nil && !j.short && len(j.args) == 0 && len(count.outcomes) == 0 {
		err = errors.New("no test has run")
	}
	r.times.add(j.stage.name, used)
	verdict := "ok  "
	if err != nil {
		verdict = "FAIL"
	}
	fmt.Printf("%s %-60s %6.1fs %6.1fs CPU\n", verdict, j.pkg.name(), used.wall().Seconds(), used.cpu.Seconds())
	if err != nil {
		fmt.Print(log)
		if running := timedOut.FindString(log); running != "" {
			err = fmt.Errorf("%w; %s", err, running)
		}
		// A failed test explains the exit code 1. Anything else, such as a crash or a leftover, is another failure.
		if message := err.Error(); count.failed == 0 || message != "exit status 1" {
			count.fail(os.Stdout, j.pkg.name()+": "+message)
		}
	}
	return count
}

// isolated calls f with an empty directory, on a thread that has its own mount namespace if this user may create one. Otherwise
// the nodes of one package's clusters would hold copies of another package's mounts. Whatever f leaves behind is an error.
func isolated(f func(dir string) error) error {
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread ends with this goroutine
		result <- isolateThread(f)
	}()
	return <-result
}

func isolateThread(f func(dir string) error) error {
	err := syscall.Unshare(syscall.CLONE_NEWNS)
	if err == nil {
		err = syscall.Mount("", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, "")
	}
	if err != nil && !errors.Is(err, os.ErrPermission) {
		return fmt.Errorf("creating a mount namespace: %w", err)
	}
	dir, err := tempDir()
	if err != nil {
		return err
	}
	before := musterMounts(dir)
	err = f(dir)
	if left := leftovers(dir, before); len(left) > 0 {
		err = errors.Join(err, errors.New("left behind: "+strings.Join(left, "\nleft behind: ")))
	}
	return errors.Join(err, os.RemoveAll(dir))
}

// execute runs a job's test binary with dir for temporary files, and counts its results. It returns the output that belongs to no
// finished test.
func (r runner) execute(j job, dir string, count *tally) (log string, err error) {
	convert := exec.Command(r.binaries.converter, "-p", j.pkg.ImportPath, "-t")
	convert.Stderr = os.Stderr
	text, err := convert.StdinPipe()
	if err != nil {
		return "", err
	}
	events, err := convert.StdoutPipe()
	if err != nil {
		return "", err
	}
	if err := convert.Start(); err != nil {
		return "", err
	}
	followed := make(chan string)
	go func() { followed <- count.follow(events, os.Stdout) }()

	timeout := r.timeLeft()
	args := slices.Concat([]string{"-test.v=test2json", "-test.paniconexit0", "-test.timeout=" + timeout.String()}, j.args)
	if j.short {
		args = append(args, "-test.short")
	}
	test := exec.Command(r.binaries.tests[j.pkg.ImportPath], args...)
	test.Dir, test.Env = j.pkg.Dir, slices.Concat(r.env, []string{"PWD=" + j.pkg.Dir, "TMPDIR=" + dir})
	// The output is copied, so that a leaked process that has inherited it does not keep the converter running.
	copied := struct{ io.Writer }{text}
	test.Stdout, test.Stderr, test.WaitDelay = copied, copied, 10*time.Second
	err = runWithWatchdog(test, dir, timeout+time.Minute)
	text.Close()
	log = <-followed
	return log, errors.Join(err, convert.Wait())
}
