package tools

import (
	"context"
	"os/exec"
	"path/filepath"
	"testing"
	"time"
)

// Apptainer runs apptainer with an empty cache and configuration, and fails the test if it fails.
func Apptainer(t testing.TB, args ...string) {
	t.Helper()
	bin, state := filepath.Join(Dir(t, "apptainer"), "bin"), t.TempDir()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, bin+"/apptainer", args...)
	cmd.Env = []string{"PATH=" + bin + ":/usr/bin:/bin", "TMPDIR=" + state, "APPTAINER_CACHEDIR=" + state, "APPTAINER_CONFIGDIR=" + state}
	cmd.WaitDelay = 5 * time.Second
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", cmd, err, out)
	}
}
