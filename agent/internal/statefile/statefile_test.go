package statefile

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

type record struct {
	Header
	ID string
}

// A file is replaced or removed only if it can be read.
func FuzzUnreadableIsKept(f *testing.F) {
	readable := map[string]bool{
		`{"ID":"a"}`: true, `{"version":1,"ID":"a","later":1}`: true,
		`{"version":2,"ID":"a"}`: false, `{"ID":1}`: false, `{"ID":`: false, ``: false,
	}
	for text := range readable {
		f.Add(text, true)
		f.Add(text, false)
	}
	f.Fuzz(func(t *testing.T, text string, remove bool) {
		path := filepath.Join(t.TempDir(), "r.json")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		var r record
		ok := Read(path, &r) == nil
		if want, known := readable[text]; known && ok != want {
			t.Fatalf("readable: %v", ok)
		}
		if remove {
			Remove[record](path)
			if err := Read(path, &r); !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("after Remove: %v", err)
			}
		} else if err := cmp.Or(Write(path, record{ID: "b"}), Read(path, &r)); err != nil || r.ID != "b" {
			t.Errorf("after Write: %+v, %v", r, err)
		}
		kept, _ := filepath.Glob(path + ".*")
		if ok != (len(kept) == 0) {
			t.Fatalf("kept %v", kept)
		}
		for _, name := range kept {
			if b, _ := os.ReadFile(name); string(b) != text {
				t.Errorf("kept %q", b)
			}
		}
	})
}
