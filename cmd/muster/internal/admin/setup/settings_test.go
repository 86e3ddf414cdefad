package setup

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/configs"
)

func TestAddSettings(t *testing.T) {
	for _, x := range []struct{ text, issuer, kept string }{
		{"", "ctl", ""},
		{"---\n", "ctl", ""},
		{"{}", "ctl", ""},
		{"# only a comment\n", "ctl", "# only a comment"},
		{"\ufeffcluster:\r\ncores: 3 # mine\r\n", "ctl", "cores: 3 # mine"},
		{"cluster: {issuer: admin, join: []}", "admin", ""},
		{string(configs.Agent), "ctl", "gossip-port: 7946"},
	} {
		path := t.TempDir() + "/agent.yaml"
		if err := os.WriteFile(path, []byte(x.text), 0o644); err != nil {
			t.Fatal(err)
		}
		for _, changes := range []bool{true, false} {
			var c install.Change
			if err := addSettings(&c, path, sections{"cluster": {"issuer": "ctl", "join": []string{"ctl"}}}); err != nil || c.Changed(path) != changes {
				t.Fatalf("%.40q: %v, %+v", x.text, err, c)
			}
		}
		text, _ := install.ReadOptional(path)
		cfg, err := config.Load(path, nil)
		if err != nil || cfg.Cluster.Issuer != x.issuer || !slices.Equal(cfg.Cluster.Join, []string{"ctl"}) || !strings.Contains(text, x.kept) {
			t.Errorf("%.40q: %v\n%s", x.text, err, text)
		}
	}
}
