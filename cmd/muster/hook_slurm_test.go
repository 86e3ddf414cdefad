package main

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/images"
)

// TestSlurmHooks has everything fail that fails at a hook, with the environments that a real Slurm gave (jobhooks/slurm/testdata) and an "scontrol"
// that writes down what it is told. A hook that exits with anything but 0 costs Slurm the node, or the job; what Slurm 22.05 makes of each was seen
// on a real one, and so were our answers where this machine cannot show them:
//
//	a Prolog fails                     only where nothing can be mounted: TestPolicy (tests/cluster/slurm); all others here
//	it runs past PrologEpilogTimeout   it ends before: TestDeadline (jobhooks/slurm), "an agent hangs" in TestPolicy, and here
//	it asks for requeue, requeuehold   here; F33 and "an agent is killed" in TestSlurm
//	PrologSlurmctld, Epilogs fail      never: here
//	TaskProlog fails                   outside of an image only: TestTaskProlog, "a node without the plug-in" in TestSlurm
//	scancel while a Prolog runs        it ends, by way of the controller: TestPolicy, TestEvents
//	the node crashes in its Prolog     TestEvents
//	srun gives up on slow Prologs      deadline and DeferBatch: "the registry is silent" in TestPolicy; doctor misses Alloc: TestCheck (jobhooks/slurm)
func TestSlurmHooks(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	told := filepath.Join(c.dir, "told")
	script := "#!/bin/sh\n[ \"$1\" = show ] && { echo \"   Reason=Prolog JobState=$(cat " + c.dir + "/state)\"; exit; }\necho \"$*\" >>" + told + "\n"
	conf := filepath.Join(c.dir, "slurm.conf")
	if err := errors.Join(os.WriteFile(filepath.Join(c.dir, "scontrol"), []byte(script), 0o755),
		os.WriteFile(conf, []byte("PrologFlags=Alloc,DeferBatch\n"), 0o644)); err != nil {
		t.Fatal(err)
	}
	hangs, err := net.Listen("unix", filepath.Join(c.dir, "hangs.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer hangs.Close()
	const image = "SPANK_MUSTER_IMAGE=reg.example/app:1"
	for _, x := range []struct {
		name, hook string
		env        []string
		state      string   // of the job, when it is asked for
		want       []string // what Slurm is told, each by its beginning
	}{
		{"no agent", "prolog", []string{image}, "RUNNING", []string{"requeue 3", "update JobId=3 AdminComment=muster: image reg.example/app:1: "}},
		{"no agent, after three preemptions", "prolog", []string{image, "SLURM_JOB_RESTART_COUNT=3"}, "RUNNING Restarts=3", []string{"requeue 3", "update JobId=3 AdminComment="}},
		{"no agent, for the second time", "prolog", []string{image}, "RUNNING Restarts=1\nAdminComment=muster: x [retry 1, restart 1]", []string{"requeue 3", "update JobId=3 StartTime=now+480", "update JobId=3 AdminComment="}},
		{"no agent, for the fourth time", "prolog", []string{image}, "RUNNING Restarts=3\nAdminComment=muster: x [retry 3, restart 3]", []string{"requeue 3", "uhold 3", "update JobId=3 "}},
		{"no agent, and another node has requeued the job", "prolog", []string{image}, "COMPLETING", nil},
		{"no agent, and a comment that merely has image=", "prolog", []string{"SLURM_JOB_COMMENT=segmentation; image=scans/0042"}, "RUNNING", nil},
		{"a comment that merely has image=", "prolog-ctld", []string{"SLURM_JOB_COMMENT=segmentation; image=Scans/42"}, "CONFIGURING", nil},
		{"no agent, and without DeferBatch the script may be running", "prolog", []string{image, "SLURM_CONF=" + os.DevNull}, "RUNNING", []string{"update JobId=3 AdminComment="}},
		{"no agent, and the job was cancelled", "prolog", []string{image}, "CANCELLED", []string{"update JobId=3 "}},
		{"an agent that hangs", "prolog", []string{image, "MUSTER_AGENT_SOCKET=" + c.dir + "/hangs.sock", "MUSTER_HOOKS_DEADLINE=1s"}, "RUNNING", nil},
		{"no image's name", "prolog", []string{"SPANK_MUSTER_IMAGE=$(reboot)", "SLURMD_NODENAME=node1"}, "RUNNING", []string{"requeuehold 3", "update JobId=3 "}},
		{"no image's name, on another node", "prolog", []string{"SPANK_MUSTER_IMAGE=$(reboot)", "SLURMD_NODENAME=node2"}, "RUNNING", nil},
		{"no image's name, on the controller", "prolog-ctld", []string{"SPANK_MUSTER_IMAGE=$(reboot)"}, "CONFIGURING", []string{"requeuehold 3", "update JobId=3 "}},
		{"the controller has no agent", "prolog-ctld", []string{image}, "CONFIGURING", nil},
		{"the controller's agent hangs", "prolog-ctld", []string{image, "MUSTER_AGENT_SOCKET=" + c.dir + "/hangs.sock"}, "CONFIGURING", nil},
		{"no agent to release", "epilog", []string{image}, "COMPLETING", nil},
		{"nothing to take back", "epilog-ctld", []string{image}, "COMPLETING", nil},
		{"not called by Slurm", "prolog", []string{"SLURM_JOB_ID=x"}, "", nil},
		{"not called by Slurm", "prolog-ctld", []string{"SLURM_JOB_ID=x"}, "", nil},
		{"not called by Slurm", "epilog", []string{"SLURM_JOB_ID=x"}, "", nil},
		{"not called by Slurm", "epilog-ctld", []string{"SLURM_JOB_ID=x"}, "", nil},
	} {
		t.Run(x.hook+": "+x.name, func(t *testing.T) {
			captured := map[string]string{"prolog": "Prolog", "epilog": "Epilog"}[x.hook]
			if captured == "" {
				captured = "PrologSlurmctld"
			}
			env, err := os.ReadFile("../../jobhooks/slurm/testdata/env-" + captured + ".txt")
			if err := errors.Join(err, os.WriteFile(filepath.Join(c.dir, "state"), []byte(x.state), 0o644), os.WriteFile(told, nil, 0o644)); err != nil {
				t.Fatal(err)
			}
			cmd := c.command("hook", "slurm", x.hook)
			for line := range strings.Lines(string(env)) {
				if strings.HasPrefix(line, "SLURM") {
					cmd.Env = append(cmd.Env, strings.TrimSpace(line))
				}
			}
			cmd.Env = append(cmd.Env, "PATH="+c.dir+":/usr/bin:/bin", "MUSTER_HOOKS_JOBS="+filepath.Join(c.dir, "jobs"), "MUSTER_AGENT_SOCKET="+filepath.Join(c.dir, "none.sock"))
			cmd.Env = append(append(cmd.Env, "MUSTER_HOOKS_DEADLINE=3s", "SLURM_CONF="+conf), x.env...)
			out, err := cmd.CombinedOutput()
			if err != nil {
				t.Errorf("%v: %s", err, out)
			}
			b, _ := os.ReadFile(told)
			got := strings.Split(strings.TrimSuffix(string(b), "\n"), "\n")
			if len(b) == 0 {
				got = nil
			}
			if len(got) != len(x.want) {
				t.Fatalf("Slurm is told %q, want %q: %s", got, x.want, out)
			}
			for i, w := range x.want {
				if !strings.HasPrefix(got[i], w) {
					t.Errorf("Slurm is told %q, want %q", got[i], w)
				}
			}
		})
	}
}

// A busyAgent takes its time to tell a job's nodes, and notes whether who asked has waited for it.
type busyAgent struct {
	control.Agent
	told chan bool
}

func (a busyAgent) Stage(ctx context.Context, _ control.Caller, _ control.StageRequest, _ func(control.StageEvent) error) error {
	select {
	case <-time.After(6 * time.Second): // longer than other questions may take
		a.told <- true
	case <-ctx.Done():
		a.told <- false
	}
	return nil
}

// TestArrayWaits: nodes that are told too late that a job is of an array would each find out for themselves what its tag means.
func TestArrayWaits(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	socket := filepath.Join(c.dir, "busy.sock")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	busy := busyAgent{told: make(chan bool, 1)}
	s := control.New(busy, nil)
	go s.Serve(l)
	defer s.Stop()
	cmd := c.command("hook", "slurm", "prolog-ctld")
	cmd.Env = append(cmd.Env, "MUSTER_AGENT_SOCKET="+socket, "MUSTER_HOOKS_JOBS="+filepath.Join(c.dir, "jobs"), "SPANK_MUSTER_IMAGE=reg.example/app:1", "SLURM_JOB_ID=4", "SLURM_ARRAY_JOB_ID=3",
		"SLURM_JOB_UID=4711", "SLURM_JOB_GID=4711", "SLURM_JOB_NODELIST=node1")
	if out, err := cmd.CombinedOutput(); err != nil || !<-busy.told {
		t.Errorf("its nodes are not told: %v: %s", err, out)
	}
}
