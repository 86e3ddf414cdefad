package setup

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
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

func TestDryRunNamesTheStepsThatItLeavesOut(t *testing.T) {
	for _, o := range []Options{{}, {NoStart: true}, {IsController: true}, {IsController: true, NoStart: true}} {
		c := &install.Change{}
		o.describeStart(c, "head")
		notes := strings.Join(c.Notes, "\n")
		for text, want := range map[string]bool{
			caDir: o.IsController, "muster-issuer": o.IsController, "muster-agent": true, "enroll this node with head": !o.NoStart,
		} {
			if strings.Contains(notes, text) != want {
				t.Errorf("controller %v, no start %v: %q in %q: want %v", o.IsController, o.NoStart, text, notes, want)
			}
		}
	}
}
