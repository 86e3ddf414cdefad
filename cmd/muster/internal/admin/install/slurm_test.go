package install

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func write(t *testing.T, path, text string) {
	t.Helper()
	if err := writeAtomic(path, text, 0o755, -1, -1); err != nil {
		t.Fatal(err)
	}
}

// newSlurm returns the options for a Slurm under a prefix of its own, of which only the version can be queried.
func newSlurm(t *testing.T, version, conf string) Slurm {
	prefix := t.TempDir()
	t.Setenv("SLURM_CONF", "")
	write(t, prefix+"/sbin/slurmd", "#!/bin/sh\necho slurm "+version+"\n")
	write(t, prefix+"/etc/slurm.conf", conf)
	return Slurm{
		Build: Build{Prefix: prefix}, Enroot: prefix + "/enroot/mounts",
		Site: slurm.Site{Muster: prefix + "/bin/muster", Hooks: prefix + "/hooks", Plugin: prefix + "/muster.so"},
	}
}

// configure edits only the configuration, and returns it.
func configure(t *testing.T, s Slurm) slurm.Cluster {
	t.Helper()
	in := FindSlurm(t.Context(), s.Prefix, "")
	conf, err := s.readConf(t.Context(), in)
	if err == nil {
		err = s.configure(t.Context(), &Change{}, conf)
	}
	if err != nil {
		t.Fatal(err)
	}
	c, err := in.Cluster()
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func TestUndoRestoresFiles(t *testing.T) {
	for _, stack := range []string{"required other.so\n", "", "missing"} {
		s := newSlurm(t, "24.11.5", "ClusterName=x")
		path := s.Prefix + "/etc/plugstack.conf"
		if stack != "missing" {
			write(t, path, stack)
		}
		first := configure(t, s)
		if plugin, _ := first.Plugin(); plugin != s.Site.Plugin || configure(t, s) != first {
			t.Errorf("%q: not installed, or changed by a second run: %+v", stack, first)
		}
		if err := s.Apply(t.Context(), &Change{Purge: true}); err == nil {
			t.Error("purged before undo")
		}
		if err := s.Apply(t.Context(), &Change{Undo: true}); err != nil {
			t.Fatal(err)
		}
		got, err := os.ReadFile(path)
		if os.IsNotExist(err) {
			got = []byte("missing")
		}
		if conf, _ := ReadOptional(s.Prefix + "/etc/slurm.conf"); string(got) != stack || conf != "ClusterName=x" {
			t.Errorf("%q: after undo %q and %q", stack, got, conf)
		}
	}
}

func TestSiteCallsHook(t *testing.T) {
	s := newSlurm(t, "24.11.5", "Prolog=own\nEpilog=own\n")
	write(t, s.Prefix+"/etc/own", "#!/bin/sh\n# "+s.Site.Hooks+"/epilog\nexec "+s.Site.Hooks+"/prolog\n")
	if err := s.Apply(t.Context(), &Change{Purge: true}); err == nil || !strings.Contains(err.Error(), "site's Prolog") {
		t.Errorf("purge: %v", err)
	}
	if c := configure(t, s); len(c.Programs("Prolog")) != 1 || len(c.Programs("Epilog")) != 2 {
		t.Errorf("want each hook to run once:\n%s", c.Conf)
	}
}

func TestPyxisOptionStays(t *testing.T) {
	s := newSlurm(t, "24.11.5", "ClusterName=x\n")
	for i, pyxis := range []*bool{new(true), nil, new(false)} {
		s.Pyxis = pyxis
		if _, args := configure(t, s).Plugin(); (args["pyxis"] == "1") != (i < 2) {
			t.Errorf("run %d: %v", i, args)
		}
	}
}

func TestShifterOwnsImageOption(t *testing.T) {
	s := newSlurm(t, "24.11.5", "ClusterName=x\n")
	write(t, s.Prefix+"/etc/plugstack.conf", "include "+s.Prefix+"/etc/stack.d/*.conf\n")
	configure(t, s)
	write(t, s.Prefix+"/etc/stack.d/s.conf", "required /usr/lib64/shifter/shifter_slurm.so shifter_config=/etc/shifter/udiRoot.conf\n")
	if err := s.Apply(t.Context(), &Change{}); err == nil || !strings.Contains(err.Error(), "Shifter") || exists(s.Site.Hooks) {
		t.Errorf("install: %v", err)
	}
	c, err := FindSlurm(t.Context(), s.Prefix, "").Cluster()
	if found := fmt.Sprint(c.Check(func(string) error { return nil }, os.ReadFile)); err != nil || !strings.Contains(found, "both Shifter and muster") {
		t.Errorf("check: %v, %s", err, found)
	}
	if err := s.Apply(t.Context(), &Change{Undo: true}); err != nil {
		t.Errorf("undo: %v", err)
	}
}

func TestSlurmIsFoundByItsPrefix(t *testing.T) {
	if exists(SlurmHooks) {
		t.Skip("muster is installed here, and remembers its slurm.conf")
	}
	s := newSlurm(t, "24.11.5", "Include nodes.conf\n")
	write(t, s.Prefix+"/etc/nodes.conf", "NodeName=n[1-600]\n")
	write(t, s.Prefix+"/bin/scontrol", "#!/bin/sh\n")
	t.Setenv("PATH", s.Prefix+"/bin")
	if conf, nodes := SlurmConf(), SlurmNodes(); conf != s.Prefix+"/etc/slurm.conf" || len(nodes) != 600 {
		t.Errorf("%s, with %d nodes", conf, len(nodes))
	}
}

func TestConfPatternMustBeUnambiguous(t *testing.T) {
	dir := t.TempDir()
	write(t, dir+"/one/a/slurm.conf", "")
	write(t, dir+"/two/a/slurm.conf", "")
	write(t, dir+"/two/b/slurm.conf", "")
	if got := firstExisting("", dir+"/none", dir+"/two/*/slurm.conf", dir+"/one/*/slurm.conf"); got != dir+"/one/a/slurm.conf" {
		t.Errorf("found %q", got)
	}
}

func TestWrongHeadersChangeNothing(t *testing.T) {
	if testing.Short() {
		t.Skip("needs a C compiler")
	}
	if !exists("/usr/include/slurm/spank.h") {
		t.Skip("libslurm-dev is not installed")
	}
	s := newSlurm(t, "99.05.1", "ClusterName=x\n")
	err := s.Apply(t.Context(), &Change{})
	if files, _ := filepath.Glob(s.Prefix + "/*/*"); err == nil || !strings.Contains(err.Error(), "this node has 99.05.1") || len(files) != 2 {
		t.Errorf("%v, %q", err, files)
	}
}
