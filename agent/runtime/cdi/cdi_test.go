package cdi_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/runtime/cdi"
)

const gpu = `cdiVersion: "0.6.0"
kind: vendor.example/gpu
containerEdits:
  env: [DRIVER=1]
  mounts:
    - {hostPath: /opt/driver/lib.so, containerPath: /usr/lib/lib.so, options: [ro, nosuid, nodev, bind]}
devices:
  - name: "0"
    containerEdits: {deviceNodes: [{path: /dev/gpu0}], env: [A=0]}
  - name: "1"
    containerEdits: {deviceNodes: [{path: /dev/gpu1, hostPath: /dev/other1}]}
`

func resolve(dirs, devices []string) (cdi.Injection, error) {
	r, err := cdi.Load(dirs)
	if err != nil {
		return cdi.Injection{}, err
	}
	return r.Resolve(devices)
}

func TestResolve(t *testing.T) {
	static, dynamic := t.TempDir(), t.TempDir()
	write := func(dir, name, text string) {
		t.Helper()
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	one := func(edits string) string {
		return `{"cdiVersion":"0.6.0","kind":"x/y","devices":[{"name":"a","containerEdits":` + edits + `}]}`
	}
	write(static, "gpu.yaml", gpu)
	write(static, "notes.txt", "no specification")
	write(static, "xy.json", one(`{"env":["OLD=1"]}`))
	dirs := []string{static, dynamic, "/nosuch"}
	for _, x := range []struct {
		edits string // of x/y=a in the second directory
		ask   string
		want  string
		err   error
	}{
		{``, "vendor.example/gpu=0", "{[{/dev/gpu0 /dev/gpu0 false}] [{/opt/driver/lib.so /usr/lib/lib.so true}] [DRIVER=1 A=0]}", nil},
		{``, "vendor.example/gpu=all,vendor.example/gpu=1", "{[{/dev/gpu0 /dev/gpu0 false} {/dev/other1 /dev/gpu1 false}] [{/opt/driver/lib.so /usr/lib/lib.so true}] [DRIVER=1 A=0]}", nil},
		{``, "x/y=a", "{[] [] [OLD=1]}", nil},
		{`{"env":["NEW=1"]}`, "x/y=a", "{[] [] [NEW=1]}", nil},
		{``, "vendor.example/gpu=2", "", cdi.ErrNotFound},
		{``, "gpu", "", cdi.ErrNotFound},
		{``, "vendor.example/fpga=0", "", cdi.ErrNoKind},
		{`{"intelRdt":{"closID":"x"}}`, "x/y=a", "", cdi.ErrUnsupported},
		{`{"mounts":[{"hostPath":"proc","containerPath":"/p","type":"proc"}]}`, "x/y=a", "", cdi.ErrUnsupported},
	} {
		_ = os.Remove(filepath.Join(dynamic, "xy.json"))
		if x.edits != "" {
			write(dynamic, "xy.json", one(x.edits))
		}
		e, err := resolve(dirs, strings.Split(x.ask, ","))
		if !errors.Is(err, x.err) {
			t.Errorf("%s: %v, want %v", x.ask, err, x.err)
		}
		if got := fmt.Sprint(e.Edits); err == nil && got != x.want {
			t.Errorf("%s: %s, want %s", x.ask, got, x.want)
		}
	}
	withHookAndGroup := one(`{"hooks":[{"hookName":"createContainer","path":"/usr/bin/x"}],"additionalGids":[5]}`)
	write(dynamic, "xy.json", strings.Replace(withHookAndGroup, "0.6.0", "0.7.0", 1))
	if e, err := resolve(dirs, []string{"x/y=a"}); err != nil || len(e.Hooks) != 1 || fmt.Sprint(e.Groups) != "[5]" {
		t.Errorf("a hook and a group: %+v, %v", e, err)
	}
	for _, edits := range []string{`{"mounts":[{"hostPath":"etc","containerPath":"/x"}]}`, `{"deviceNodes":[{"path":"/"}]}`, `{"env":["=1"]}`, `[`} {
		write(dynamic, "xy.json", one(edits))
		if e, err := resolve(dirs, []string{"x/y=a"}); err == nil {
			t.Errorf("%s: %+v", edits, e)
		}
	}
}
