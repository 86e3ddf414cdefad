package study

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestProgramReadsAnEighthOfEachLayer(t *testing.T) {
	root := t.TempDir()
	for layer, files := range map[string]int{"a": 1, "b": 264} {
		for i := range files {
			name := filepath.Join(root, studyFileName(layer, i))
			if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(name, nil, 0o644); err != nil {
				t.Fatal(err)
			}
		}
	}
	var out strings.Builder
	if err := Program(&out, root); err != nil || !strings.HasPrefix(out.String(), "read 34 files") {
		t.Errorf("%q, %v", &out, err)
	}
}
