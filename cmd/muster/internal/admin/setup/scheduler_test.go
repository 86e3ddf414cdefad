package setup

import (
	"context"
	"errors"
	"os"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
)

func TestFailedReloadRestoresConfiguration(t *testing.T) {
	conf, c := t.TempDir()+"/slurm.conf", &install.Change{}
	if err := errors.Join(os.WriteFile(conf, []byte("old"), 0o644), c.Edit(conf, "new")); err != nil {
		t.Fatal(err)
	}
	refused := errors.New("refused")
	var loaded []string
	s := scheduler{reload: func(_ context.Context, c *install.Change) error {
		text, _ := install.ReadOptional(conf)
		if c.Changed(conf) { // as on a node
			loaded = append(loaded, text)
		}
		if text == "new" {
			return refused
		}
		return nil
	}}
	if err := s.activate(t.Context(), c, c.Files); !errors.Is(err, refused) || !slices.Equal(loaded, []string{"new", "old"}) {
		t.Errorf("loaded %q: %v", loaded, err)
	}
}
