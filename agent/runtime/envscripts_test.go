package runtime

import (
	"context"
	"os"
	"os/exec"
	"testing"
	"time"
)

func TestWithEnvScripts(t *testing.T) {
	dir := t.TempDir()
	for name, script := range map[string]string{
		"10.sh": `export A=image B=image LD_LIBRARY_PATH="${LD_LIBRARY_PATH:-/image}"`,
		"90.sh": `set -eu -- lost; source /dev/null; export A="$A-$(echo computed)"`,
	} {
		if err := os.WriteFile(dir+"/"+name, []byte(script), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	c := Command{
		Args: []string{"/bin/sh", "-c", `echo "$A|$B|$LD_LIBRARY_PATH|$0|$MUSTER_ENV_SCRIPTS"`, "two words"},
		Env:  []string{"MUSTER_ENV_SCRIPTS=" + dir, "LD_LIBRARY_PATH=/drivers"},
	}.WithEnvScripts([]string{"not.a.name=1", "B=$(user's)"})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, c.Args[0], c.Args[1:]...)
	cmd.Env, cmd.WaitDelay = c.Env, time.Second
	if out, err := cmd.CombinedOutput(); err != nil || string(out) != "image-computed|$(user's)|/drivers:/image|two words|\n" {
		t.Errorf("printed %q, %v", out, err)
	}
}
