package images

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// Programs returns layer entries for programs and libraries of this machine, and for all that they are linked with.
func Programs(files ...string) ([]Entry, error) {
	out, err := exec.Command("ldd", files...).Output()
	if err != nil {
		return nil, fmt.Errorf("ldd: %w", err)
	}
	files = slices.Clone(files)
	for f := range strings.FieldsSeq(string(out)) {
		if strings.HasPrefix(f, "/") && !strings.HasSuffix(f, ":") && !slices.Contains(files, filepath.Clean(f)) {
			files = append(files, filepath.Clean(f))
		}
	}
	var entries []Entry
	for _, f := range files {
		b, err := os.ReadFile(f)
		if err != nil {
			return nil, err
		}
		entries = append(entries, File(strings.TrimPrefix(f, "/"), string(b)).With(0o755, 0, 0))
	}
	return entries, nil
}
