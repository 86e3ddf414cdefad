package open

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/internal/sitepolicy"
)

func TestReplacedFileIsAskedAboutAgain(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("HOME", dir)
	t.Setenv("XDG_STATE_HOME", dir)
	write := func(name, text string) string {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
		return filepath.Join(dir, name)
	}
	p := Opener{Config: new(config.Config)}
	p.Config.Policy.Command = write("policy", "#!/bin/sh\ngrep -qx signed \"$1\"")
	for _, content := range []string{"signed", "not signed"} {
		err := p.Approve(t.Context(), "slurm-1", sitepolicy.Question{Name: write("app.sif", content)})
		if (err == nil) != (content == "signed") {
			t.Errorf("%s: %v", content, err)
		}
	}
}
