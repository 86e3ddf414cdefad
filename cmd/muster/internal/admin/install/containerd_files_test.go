package install

import (
	"os"
	"path/filepath"
	"testing"
)

// containerd --config FILE does not start without the file, even if that was empty.
func TestUndoRemovesOnlyACreatedConfiguration(t *testing.T) {
	for _, existed := range []bool{true, false} {
		dir := t.TempDir()
		r := Runtime{File: filepath.Join(dir, "config.toml"), Store: dir, Socket: dir + "/agent.sock", Mirror: "127.0.0.1:746", Snapshotter: true}
		if existed {
			if err := os.WriteFile(r.File, nil, 0o644); err != nil {
				t.Fatal(err)
			}
		}
		for _, undo := range []bool{false, true} {
			files, err := r.readContainerd(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			files.settings.Version = 2 // this machine may have no containerd to ask
			texts, err := files.site()
			if err == nil && !undo {
				texts, _, err = files.settings.SetAll(texts)
			}
			if err != nil {
				t.Fatal(err)
			}
			if changed, err := files.write(&Change{Undo: undo}, texts); err != nil || !changed {
				t.Fatalf("undo %v: changed %v, %v", undo, changed, err)
			}
		}
		if exists(r.File) != existed {
			t.Errorf("the file existed before: %v, and after the undo: %v", existed, !existed)
		}
	}
}
