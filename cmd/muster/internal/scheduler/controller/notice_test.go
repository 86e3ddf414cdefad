package controller

import (
	"encoding/json"
	"reflect"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks"
)

// Hooks of another version read these during an upgrade: fields may be added, but never renamed, retyped or removed.
func TestEncodings(t *testing.T) {
	j := jobhooks.Job{
		Scheduler: "slurm", ID: "2", Whole: "1", User: "ada", UID: 3, GID: 4, Image: "app", Ready: control.Mounted,
		Hosts: []string{"n1"}, Here: "n1", Restarts: 5, Array: "slurm-6", Revision: "7",
	}
	hold := runtime.HoldOptions{
		Tree: "/t", Optional: []string{"/o"}, ReadOnly: true, WritableSize: 1, RemapRoot: true, Workdir: "/w", Layer: "/l",
		Binds:   []runtime.Bind{{Source: "/s", Target: "/d", ReadOnly: true, Optional: true, NoExec: true, NonRecursive: true, Tmpfs: true}},
		Drivers: runtime.Drivers{Libraries: []string{"/l.so"}, Groups: []int{2}},
	}
	for golden, v := range map[string]any{
		`{"version":1,"job":"slurm-2","image":"app","uid":3,"rootfs":"/r","error":"e","code":4}`: job.Record{
			Version: 1, Job: "slurm-2", Image: "app", UID: 3, Rootfs: "/r", Error: "e", Code: 4,
		},
		`{"Event":"allocated","Job":{"Scheduler":"slurm","ID":"2","Whole":"1","User":"ada","UID":3,"GID":4,"Image":"app",` +
			`"Ready":"mounted","Hosts":["n1"],"Here":"n1","Restarts":5,"Array":"slurm-6","Revision":"7"},"Timeout":8}`: notice{jobAllocated, j, 8},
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
