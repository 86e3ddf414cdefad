package setup

import (
	"os"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/configs"
)

func TestSharedFileSystemsAreBound(t *testing.T) {
	var mounts []sharedfs.Mount
	for _, path := range []string{"/a:b", "/a*", "/apps", "/cvmfs", "/home", "/lustre", "/opt/intel"} {
		mounts = append(mounts, sharedfs.Mount{Path: path, Type: "nfs"})
	}
	for text, want := range map[string][]string{
		"":                    {"/apps", "/lustre"},
		string(configs.Agent): {"/apps", "/lustre"},
		"entry:\n  binds:\n    - /apps:/apps:ro # mine\n": {"/apps:/apps:ro", "/lustre"},
		"entry.binds: /x, /apps\n":                        {"/x", "/apps", "/lustre"},
		"entry: {cdi-dirs: &d [/x], binds: *d}\n":         {"/x", "/apps", "/lustre"},
	} {
		path := t.TempDir() + "/agent.yaml"
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		before, err := config.Load(path, nil)
		if err != nil {
			t.Fatal(err)
		}
		c := new(install.Change)
		if err := addSettings(c, path, sections{"entry": {"binds": additions(sharedBinds(c, before.Entry, mounts))}}); err != nil {
			t.Fatal(err)
		}
		after, err := config.Load(path, nil)
		if err != nil || !slices.Equal(after.Entry.Binds, want) || !slices.Equal(after.Entry.CDIDirs, before.Entry.CDIDirs) {
			t.Errorf("%.40q: %+v, %v", text, after.Entry, err)
		}
		if again := sharedBinds(c, after.Entry, mounts); again != nil {
			t.Errorf("%.40q: a second run adds %q", text, again)
		}
	}
}
