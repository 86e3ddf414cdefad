package hooks

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/jobhooks"
)

// newRunner returns a runner on a node whose agent is down, and its log.
func newRunner(t *testing.T, environ ...string) (*Runner, *bytes.Buffer) {
	t.Helper()
	client, err := control.Dial(filepath.Join(t.TempDir(), "agent.sock"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	log := new(bytes.Buffer)
	r := &Runner{Out: log, Err: log, Client: client, ExitCode: func(error) int { return 8 }, environ: environ}
	r.Hooks.Jobs, r.Hooks.Containers = t.TempDir(), t.TempDir()
	return r, log
}

// Hooks of another version read these during an upgrade: fields may be added, but never renamed, retyped or removed.
func TestEncodings(t *testing.T) {
	job := jobhooks.Job{
		Scheduler: "slurm", ID: "2", Whole: "1", User: "ada", UID: 3, GID: 4, Image: "app", Ready: control.Mounted,
		Hosts: []string{"n1"}, Here: "n1", Restarts: 5, Array: "slurm-6", Revision: "7",
	}
	hold := runtime.HoldOptions{
		Tree: "/t", Optional: []string{"/o"}, ReadOnly: true, WritableSize: 1, RemapRoot: true, Workdir: "/w", Layer: "/l",
		Binds:   []runtime.Bind{{Source: "/s", Target: "/d", ReadOnly: true, Optional: true, NoExec: true, NonRecursive: true, Tmpfs: true}},
		Drivers: runtime.Drivers{Libraries: []string{"/l.so"}, Groups: []int{2}},
	}
	for golden, v := range map[string]any{
		`{"version":1,"job":"slurm-2","image":"app","uid":3,"rootfs":"/r","error":"e","code":4}`: jobRecord{
			Version: 1, Job: "slurm-2", Image: "app", UID: 3, Rootfs: "/r", Error: "e", Code: 4,
		},
		`{"Event":"allocated","Job":{"Scheduler":"slurm","ID":"2","Whole":"1","User":"ada","UID":3,"GID":4,"Image":"app",` +
			`"Ready":"mounted","Hosts":["n1"],"Here":"n1","Restarts":5,"Array":"slurm-6","Revision":"7"},"Timeout":8}`: notice{jobAllocated, job, 8},
		`{"Image":"app","Options":"image=app\u0026","Hold":{"Tree":"/t","Binds":[{"Source":"/s","Target":"/d","ReadOnly":true,` +
			`"Optional":true,"NoExec":true,"NonRecursive":true,"Tmpfs":true}],"Optional":["/o"],"ReadOnly":true,"WritableSize":1,` +
			`"Drivers":{"Libraries":["/l.so"],"Hooks":null,"Groups":[2]},"RemapRoot":true,"Workdir":"/w","Layer":"/l"},"Env":["A=b"]}`: runtime.Step{
			Image: "app", Options: "image=app&", Hold: hold, Env: []string{"A=b"},
		},
	} {
		if got, err := json.Marshal(v); err != nil || string(got) != golden {
			t.Errorf("%v: %v\n got %s\nwant %s", reflect.TypeOf(v), err, got, golden)
		}
	}
}

func TestUnreadableRecordIsKept(t *testing.T) {
	j := jobhooks.Job{Scheduler: "slurm", ID: "3"}
	for text, unreadable := range map[string]bool{`{"job":"slurm-3"}`: false, ``: false, `{"version":2}`: true, `{"job":`: true} {
		for name, replace := range map[string]func(*Runner){
			"epilog": func(r *Runner) { r.releaseJob(t.Context(), j) },
			"prolog": func(r *Runner) { _ = r.writeRecord(j, jobRecord{}) },
		} {
			r, log := newRunner(t)
			if err := os.WriteFile(r.recordPath(j.Stage()), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			replace(r)
			kept, _ := filepath.Glob(r.recordPath("*.unreadable"))
			if unreadable != (len(kept) == 1) || unreadable && (string(readOr(kept[0])) != text || !strings.Contains(log.String(), kept[0])) {
				t.Errorf("%s of %q: kept %q, logged %q", name, text, kept, log)
			}
		}
	}
}

// A step that starts before the mount stages the path in the prolog's record.
func TestStepGetsTheImagePathAsItIs(t *testing.T) {
	const path = "/home/müller/app.sif"
	r, _ := newRunner(t, "SLURM_JOB_ID=3", "SLURM_NODEID=0", "MUSTER_HOSTS=n1", "MUSTER_WORKDIR=/", "MUSTER_JOB_OPTIONS=image="+path)
	r.mountFor(t.Context(), prolog{Job: jobhooks.Job{Scheduler: "slurm", ID: "3", UID: uint32(os.Geteuid()), Image: path}})
	record, err := readRecord(r.recordPath("slurm-3"))
	s, stepErr := r.readSlurmStep(t.Context())
	if err := errors.Join(err, stepErr); err != nil || record.Image != path || s.Image != path {
		t.Errorf("record %q, step %q, %v", record.Image, s.Image, err)
	}
}
