package entry

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/runtime"
)

func TestEntry(t *testing.T) {
	dir := t.TempDir()
	spec := `{"cdiVersion":"0.6.0","kind":"x/gpu","devices":[{"name":"0","containerEdits":{"env":["GPU=0"],"deviceNodes":[{"path":"/dev/gpu0"}]}}]}`
	if err := os.WriteFile(filepath.Join(dir, "x.json"), []byte(spec), 0o644); err != nil {
		t.Fatal(err)
	}
	t.Setenv("SITE_A", "1")
	c := Config{Profiles: []string{"accounts"}}
	c.Binds = []string{"/scratch", "/data/all:/data:ro"}
	c.Env = []string{"SITE_*", "OMP=2"}
	c.CDI = []string{"x/gpu=all", "y/fpga=0"} // of the second this host has none
	c.CDIDirs = []string{dir}
	if err := c.Check(); err != nil {
		t.Fatal(err)
	}
	e, err := c.Resolve(os.Environ())
	binds, env := e.Binds, e.Env(nil)
	if err != nil || !slices.Equal(env, []string{"SITE_A=1", "OMP=2", "GPU=0"}) {
		t.Errorf("%q, %v", env, err)
	}
	for _, want := range []runtime.Bind{
		{Source: "/etc/passwd", Target: "/etc/passwd", ReadOnly: true, Optional: true},
		{Source: "/scratch", Target: "/scratch", Optional: true},
		{Source: "/data/all", Target: "/data", ReadOnly: true, Optional: true},
		{Source: "/dev/gpu0", Target: "/dev/gpu0"},
	} {
		if !slices.Contains(binds, want) {
			t.Errorf("no %+v in %+v", want, binds)
		}
	}
	c.CDI = []string{"x/gpu=7"}
	if _, err := c.Resolve(nil); err == nil || !strings.Contains(err.Error(), "x/gpu=7") {
		t.Errorf("a device that is not there: %v", err)
	}
	for _, wrong := range []func(*Config){
		func(c *Config) { c.Profiles = []string{"gpus"} },
		func(c *Config) { c.Binds = []string{"scratch"} },
		func(c *Config) { c.Binds = []string{"/"} },
		func(c *Config) { c.Binds = []string{"/a:/b:rx"} },
		func(c *Config) { c.Env = []string{"=x"} },
	} {
		var c Config
		wrong(&c)
		if err := c.Check(); err == nil {
			t.Errorf("%+v is taken", c)
		}
	}
}
