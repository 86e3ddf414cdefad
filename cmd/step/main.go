// Step creates the container of a job step for Slurm's plug-in (jobhooks/enter):
//
//	step FILE MUSTER hook slurm step ...
//
// FILE is the runtime.Step that the job's prolog saved. If there is none, the step has other options, or anything fails,
// this executes MUSTER, which handles every case but takes several times as long to start.
package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent/runtime"
)

// patience bounds the making of a root. Directories of the host that do not answer are muster's to complain of.
const patience = 30 * time.Second

func main() {
	if len(os.Args) < 3 {
		fmt.Fprintln(os.Stderr, "usage: step FILE MUSTER hook slurm step")
		os.Exit(2)
	}
	h, s, err := prepared(os.Args[1])
	if err != nil {
		err = syscall.Exec(os.Args[2], os.Args[2:], os.Environ())
		fmt.Printf("fail %s: %v\n", os.Args[2], err)
		os.Exit(1)
	}
	defer h.Close()
	if h.MustStay() { // the prolog of an earlier release describes a writable root
		signal.Ignore(syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM) // they are meant for the tasks
		fmt.Println("stay ")
	}
	if err := h.Tell(os.Stdout, s.Env); err != nil {
		return
	}
	_, _ = io.Copy(io.Discard, os.Stdin) // until the plug-in has opened the namespaces, or with "stay" until the step ends
}

func prepared(file string) (*runtime.Holding, *runtime.Step, error) {
	s, err := runtime.ReadStep(file)
	if err != nil {
		return nil, nil, err
	}
	job, own := os.Getenv("MUSTER_JOB_OPTIONS"), os.Getenv("MUSTER_STEP_OPTIONS")
	if s.Options == "" || cmp.Or(job, own) != s.Options || cmp.Or(own, job) != s.Options || os.Getenv("HOME") == "" {
		return nil, nil, errors.New("the step differs from its job")
	}
	if os.Getenv("JOB_MUSTER_SHARED_DIRS") != "" {
		return nil, nil, errors.New("the step has shared directories")
	}
	if slices.ContainsFunc(os.Environ(), changesContainer) {
		return nil, nil, errors.New("the step has settings of Apptainer")
	}
	if now, _ := os.ReadFile(s.SettingsFile); !bytes.Equal(now, s.Settings) {
		return nil, nil, errors.New("the node's settings have changed since the prolog")
	}
	var tree, beside syscall.Stat_t
	if err := errors.Join(syscall.Stat(s.Hold.Tree, &tree), syscall.Stat(filepath.Dir(s.Hold.Tree), &beside)); err != nil || tree.Dev == beside.Dev {
		return nil, nil, fmt.Errorf("%s: nothing is mounted (%v)", s.Hold.Tree, err)
	}
	s.Hold.ShowJobDirs(filepath.Dir(os.Getenv("MUSTER_STEP_PROGRAM")))
	s.Hold = runtime.Spec{Root: s.Hold, JobDirs: runtime.JobDirs{
		Home: os.Getenv("HOME"), Tmp: os.Getenv("JOB_TMPDIR"), Workdir: os.Getenv("MUSTER_WORKDIR"), PWD: os.Getenv("JOB_PWD"),
	}}.ResolveRoot()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	h, err := runtime.Hold(ctx, s.Hold)
	return h, &s, err
}

// changesContainer reports whether a variable of the job may be one of Apptainer's that muster obeys or refuses.
func changesContainer(variable string) bool {
	name, _, _ := strings.Cut(variable, "=")
	setting := strings.TrimPrefix(strings.TrimPrefix(name, "JOB_APPTAINER"), "JOB_SINGULARITY")
	return setting != name && setting != "_CACHEDIR" && setting != "_TMPDIR" // many sites set those two for all users
}
