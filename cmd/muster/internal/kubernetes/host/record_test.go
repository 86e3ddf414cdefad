package host

import (
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"
)

// Commit 23c6fa9 wrote the sample when it installed muster on a node of package hosttest.
func TestRecordOfAnEarlierRelease(t *testing.T) {
	h := Host{Root: t.TempDir()}
	sample, err := filepath.Abs("testdata/install-23c6fa9.json")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.MkdirAll(h.Root+stateDir, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(sample, h.Root+recordFile); err != nil {
		t.Fatal(err)
	}
	want := Installation{
		Version: 1, Namespace: "muster", Dir: "/opt/muster", Store: "/var/lib/muster", Mirror: "127.0.0.1:746", Snapshotter: true,
		Containerd: "/etc/containerd/config.toml", ContainerdUnit: "containerd.service", UninstallAfter: time.Hour, Configured: true,
	}
	if got, err := h.record(); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, %v; want %+v", got, err, want)
	}
}
