package kubernetes

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/tools"
)

const manifestFile = "../../configs/kubernetes/muster.yaml"

// render runs helm without a cluster.
func render(t *testing.T, args ...string) (string, error) {
	helm, ok := tools.Find("kubernetes")
	if !ok {
		helm = tools.Dir(t, "helm")
	}
	cmd := exec.CommandContext(t.Context(), "../../configs/kubernetes/render", args...)
	cmd.Env = append(os.Environ(), "PATH="+helm+"/bin:"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestManifestIsTheChartsOutput(t *testing.T) {
	want, err := os.ReadFile(manifestFile)
	check(t, err)
	if got, err := render(t); err != nil || got != string(want) {
		t.Errorf("run 'make manifest': %v\n%s", err, got)
	}
}

func TestChartValues(t *testing.T) {
	for _, x := range []struct {
		set, want string
		valid     bool
	}{
		{"image.tag=20260101", `"muster:20260101"`, true},
		{"prestage.images={a.example/b:1}", `"--image=a.example/b:1"`, true},
		{"config.store.quota=20GiB", "quota: 20GiB", true},
		{"prestage.image=a", "image", false},
		{"uninstallAfter=0s", "uninstallAfter", false},
	} {
		if out, err := render(t, "--set", x.set); (err == nil) != x.valid || !strings.Contains(out, x.want) {
			t.Errorf("--set %s: %v\n%s", x.set, err, out)
		}
	}
	if out, err := render(t, "--set", "startupTaint.key="); err != nil || strings.Contains(out, "[nodes]") {
		t.Errorf("without a taint, the issuer needs no access to nodes: %v\n%s", err, out)
	}
}
