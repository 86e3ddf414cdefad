package install

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestCompileWithGCC7(t *testing.T) {
	if testing.Short() {
		t.Skip("needs a C compiler")
	}
	cc := filepath.Join(t.TempDir(), "cc")
	const script = `#!/bin/sh
case "$*" in *-ffile-prefix-map=*) echo "unrecognized command line option" >&2; exit 1;; esac
exec cc "$@"
`
	if err := os.WriteFile(cc, []byte(script), 0o755); err != nil {
		t.Fatal(err)
	}
	t.Setenv("CC", cc)
	if program, err := compile(t.Context(), "slurm/spank/ask.c"); err != nil || !strings.HasPrefix(program, "\x7fELF") {
		t.Errorf("%d bytes: %v", len(program), err)
	}
}
