package install

import (
	"errors"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/jobhooks/flux"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func replaceIn(t *testing.T, path, old, with string) {
	t.Helper()
	text, _ := ReadOptional(path)
	if !strings.Contains(text, old) {
		t.Fatalf("no %q in %s:\n%s", old, path, text)
	}
	write(t, path, strings.Replace(text, old, with, 1))
}

func TestEditsInBlockAreKept(t *testing.T) {
	for name, e := range map[string]struct{ file, old, with, stays string }{
		"flag":           {"slurm.conf", "Alloc,DeferBatch", "Alloc,DeferBatch,Contain", "PrologFlags=Alloc,DeferBatch,Contain"},
		"timeout":        {"slurm.conf", "Timeout=120", "Timeout=900 # GPU reset", "PrologEpilogTimeout=900 # GPU reset"},
		"line":           {"slurm.conf", "# muster: end", "JobContainerType=job_container/tmpfs\n# muster: end", "JobContainerType=job_container/tmpfs"},
		"own prolog":     {"slurm.conf", "\nEpilog=", "\nProlog=/site/prolog\nEpilog=", "Prolog=/site/prolog"},
		"comment":        {"slurm.conf", "hooks/epilog\n", "hooks/epilog # ticket 12\n", "# ticket 12"},
		"second setting": {"slurm.conf", "hooks/epilog\n", "hooks/epilog KillWait=90\n", "KillWait=90"},
		"plug-in":        {"plugstack.conf", "# muster: end", "optional /site/x11.so\n# muster: end", "optional /site/x11.so"},
	} {
		for _, newline := range []string{"\n", "\r\n"} {
			s := newSlurm(t, "24.11.5", "ClusterName=x")
			configure(t, s)
			path := s.Prefix + "/etc/" + e.file
			replaceIn(t, path, e.old, e.with)
			text, _ := ReadOptional(path)
			write(t, path, strings.ReplaceAll(text, "\n", newline))
			check := func(when string) string {
				text, _ := ReadOptional(path)
				if strings.Count(text, e.stays) != 1 {
					t.Errorf("%s, %q, %s:\n%s", name, newline, when, text)
				}
				return text
			}

			configure(t, s)
			check("repeated")
			s.Site.Hooks += "2" // which rewrites both blocks
			c := configure(t, s)
			check("moved")
			if strings.Contains(c.Conf, "/hooks/") || len(slurm.Settings([]byte(c.Conf), "PrologFlags")) != 1 ||
				len(slurm.Settings([]byte(c.Conf), "PrologEpilogTimeout")) > 1 {
				t.Errorf("%s: a line is stale or repeated:\n%s", name, c.Conf)
			}
			if err := s.Apply(t.Context(), &Change{Undo: true}); err != nil {
				t.Fatal(err)
			}
			if left := check("undone"); strings.Contains(left, "muster") || strings.Contains(left, "/hooks") {
				t.Errorf("%s: after undo:\n%s", name, left)
			}
		}
	}
}

func TestRequiredPluginIsKept(t *testing.T) {
	s := newSlurm(t, "24.11.5", "ClusterName=x\n")
	configure(t, s)
	replaceIn(t, s.Prefix+"/etc/plugstack.conf", "optional ", "required ")
	s.Pyxis = new(true)
	if c := configure(t, s); !strings.Contains(c.Plugstack, "\nrequired "+s.Site.Plugin) || !strings.Contains(c.Plugstack, "pyxis=1") {
		t.Error(c.Plugstack)
	}
}

// Splitting loses nothing, and what it gives to the site stays the site's.
func FuzzSplitLine(f *testing.F) {
	for _, line := range []string{"Prolog=/h/prolog KillWait=9 # c", "PrologFlags=Alloc,DeferBatch", "optional /p.so muster=/m # c", `A="b\#c" \`} {
		f.Add(line)
	}
	o := blockOwner{site: slurm.Site{Hooks: "/h"}}
	f.Fuzz(func(t *testing.T, line string) {
		line, _, _ = strings.Cut(line, "\n")
		site, ours := o.splitLine(line + "\n")
		visible := func(s string) int { return len(strings.Join(strings.Fields(s), "")) }
		if visible(site)+visible(ours) != visible(line) {
			t.Errorf("%q became %q and %q", line, site, ours)
		}
	})
}

func TestRejectedConfigurationIsRestored(t *testing.T) {
	for name, c := range map[string]struct {
		srun     string
		restored bool
	}{
		"accepted":        {"true", false},
		"rejected":        {`! grep DeferBatch "$SLURM_CONF" >&2`, true},
		"rejected before": {"false", false},
	} {
		s := newSlurm(t, "24.11.5", "ClusterName=x")
		write(t, s.Prefix+"/bin/srun", "#!/bin/sh\n"+c.srun+"\n")
		in, change := FindSlurm(t.Context(), s.Prefix, ""), &Change{}
		conf, err := s.readConf(t.Context(), in)
		if err != nil {
			t.Fatal(err)
		}
		err = change.checked(func() error { return in.check(t.Context()) }, func() error { return s.configure(t.Context(), change, conf) })
		text, _ := ReadOptional(in.Conf)
		st, _ := os.Stat(in.Conf)
		restored := text == "ClusterName=x" && !exists(s.Prefix+"/etc/plugstack.conf") && !change.Changed(in.Conf)
		if restored != c.restored || (err != nil) != c.restored || st.Mode().Perm() != 0o755 {
			t.Errorf("%s: %v, mode %v:\n%s", name, err, st.Mode(), text)
		}
	}
}

func TestRestoreKeepsLaterEdit(t *testing.T) {
	path, c := t.TempDir()+"/slurm.conf", &Change{}
	write(t, path, "old")
	if err := c.Edit(path, "new"); err != nil {
		t.Fatal(err)
	}
	write(t, path, "another node's")
	err := Restore(c.Files, errors.New("failed"))
	if text, _ := ReadOptional(path); text != "another node's" || !strings.Contains(err.Error(), "not restored") {
		t.Errorf("%q: %v", text, err)
	}
}

// A node cannot read the controller's state, and so cannot tell that a held job has no image.
func TestUndoOnNodeFollowsController(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	site := "SlurmctldHost=controller.invalid(127.0.0.1)\nSlurmctldPort=" + port + "\nStateSaveLocation=/nowhere\n"
	s := newSlurm(t, "24.11.5", site)
	write(t, s.Prefix+"/bin/squeue", "#!/bin/sh\necho 7 PD 1000\n")
	controllerHas := func(taskProlog string) {
		write(t, s.Prefix+"/bin/scontrol", "#!/bin/sh\necho 'TaskProlog = "+taskProlog+"'\n")
	}
	undo := func() string {
		if err := s.Apply(t.Context(), &Change{Undo: true}); err != nil {
			t.Fatal(err)
		}
		text, _ := ReadOptional(s.Prefix + "/etc/slurm.conf")
		return text
	}
	controllerHas(s.Site.Hooks + "/task-prolog")
	configure(t, s)
	if text := undo(); !strings.Contains(text, "TaskProlog=") {
		t.Errorf("the guard is gone before the controller's:\n%s", text)
	}
	controllerHas("/site/task-prolog")
	if text := undo(); text != site {
		t.Errorf("after the controller has finished:\n%s", text)
	}
}

func TestEditsOfFluxFilesAreKept(t *testing.T) {
	f := Flux{Site: flux.Site{Flux: t.TempDir(), Hooks: FluxHooks}}
	generate := func(launchers bool) map[string]string {
		f.Site.Launchers = launchers
		files, _, err := f.Site.Files(map[string]string{"system/conf.d/site.toml": "[exec]\nimp = \"/usr/libexec/flux/flux-imp\"\n"})
		if err != nil {
			t.Fatal(err)
		}
		return files
	}
	earlier, current := generate(false), generate(true)
	for _, e := range []struct {
		name, old, with string
		removable       bool
	}{
		{fluxSystem, `"5m"`, `"30m"`, true},
		{fluxSystem, `"perilog.so" }`, `"perilog.so" }, { load = "mf_priority.so" }`, false},
		{fluxSystem, `command = [ `, `command = [ "timeout", "60", `, true},
		{fluxSystem, `"run", "prolog"`, `"run", "site-prolog"`, true},
		{fluxIMP, `["flux"]`, `["flux", "ops"]`, true},
		{fluxIMP, "[run.epilog]", "[run.site]\npath = \"/site/x\"\n[run.epilog]", false},
	} {
		path, c := f.path(e.name), &Change{}
		write(t, path, earlier[e.name])
		err := errors.Join(f.writeTOML(c, e.name, current[e.name]), f.checkRemovable(e.name))
		if text, _ := ReadOptional(path); err != nil || text != current[e.name] || len(c.Notes) > 0 {
			t.Errorf("%s without edits: %v, %q\n%s", e.name, err, c.Notes, text)
		}
		replaceIn(t, path, e.old, e.with)
		err = f.writeTOML(c, e.name, current[e.name])
		noted := slices.ContainsFunc(c.Notes, func(n string) bool { return strings.Contains(n, path) })
		if text, _ := ReadOptional(path); err != nil || !strings.Contains(text, e.with) || !noted {
			t.Errorf("%s: %v, %q\n%s", e.with, err, c.Notes, text)
		}
		if err := f.checkRemovable(e.name); (err == nil) != e.removable {
			t.Errorf("%s: removing: %v", e.with, err)
		}
	}
}

func TestOutdatedFluxUsersAreReplaced(t *testing.T) {
	f := Flux{Site: flux.Site{Flux: t.TempDir(), Hooks: FluxHooks}}
	const want = "[run.prolog]\nallowed-users = [\"owner\"]\n"
	for _, was := range []string{`["flux"]`, `[ "owner" ]`} {
		write(t, f.path(fluxIMP), "[run.prolog]\nallowed-users = "+was+"\n")
		err := f.writeTOML(&Change{}, fluxIMP, want)
		if text, _ := ReadOptional(f.path(fluxIMP)); err != nil || text != want {
			t.Errorf("%s: %v\n%s", was, err, text)
		}
	}
}

func TestEditsOfMustersLinesAreKept(t *testing.T) {
	for _, e := range []struct{ file, old, with string }{
		{"slurm.conf", "PrologEpilogTimeout=", "#PrologEpilogTimeout="},
		{"slurm.conf", "PrologSlurmctld=", "# PrologSlurmctld="},
		{"plugstack.conf", "optional ", "#optional "},
		{"plugstack.conf", "\n# muster: end", " config=/etc/site.yaml\n# muster: end"},
	} {
		s := newSlurm(t, "24.11.5", "ClusterName=x\n")
		configure(t, s)
		path := s.Prefix + "/etc/" + e.file
		replaceIn(t, path, e.old, e.with)
		want, _ := ReadOptional(path)
		configure(t, s)
		if got, _ := ReadOptional(path); got != want {
			t.Errorf("%q:\n%s", e.with, got)
		}
	}
}

func TestSitesOwnCommentsDisableNothing(t *testing.T) {
	s := newSlurm(t, "24.11.5", "ClusterName=x\n#PrologEpilogTimeout=120\n#BatchStartTimeout=60\n")
	for range 2 {
		configure(t, s)
		got, _ := ReadOptional(s.Prefix + "/etc/slurm.conf")
		if !strings.Contains(got, "\nPrologEpilogTimeout=120\n") || !strings.Contains(got, "\nBatchStartTimeout=60\n") {
			t.Error(got)
		}
	}
}

func TestMovedLinesAreNotRepeated(t *testing.T) {
	for _, markers := range []bool{true, false} {
		s := newSlurm(t, "24.11.5", "ClusterName=x\n")
		s.Site.Hooks = SlurmHooks // with launchers
		configure(t, s)
		etc := s.Prefix + "/etc/"
		for _, name := range []string{"slurm.conf", "plugstack.conf"} {
			text, _ := ReadOptional(etc + name)
			site, block, _ := slurm.Split(text)
			if markers {
				block = slurm.AddLines("", block)
			}
			write(t, etc+"d/"+name, block)
			write(t, etc+name, site+"include "+etc+"d/"+strings.Replace(name, "plugstack", "plug*", 1)+"\n")
		}
		in, undo := FindSlurm(t.Context(), s.Prefix, ""), &Change{Undo: true}
		want, err := in.Cluster()
		if got := configure(t, s); err != nil || got != want {
			t.Errorf("markers %v: %v\n%+v", markers, err, got)
		}
		if err := s.Apply(t.Context(), undo); err != nil {
			t.Fatal(err)
		}
		left, err := in.Cluster()
		if removed := !strings.Contains(left.Conf+left.Plugstack, "muster"); err != nil || removed != markers || removed != (undo.Notes == nil) {
			t.Errorf("markers %v, after undo: %v, %q\n%+v", markers, err, undo.Notes, left)
		}
		if err := s.Apply(t.Context(), &Change{Purge: true, DryRun: true}); (err == nil) != markers {
			t.Errorf("markers %v: purge: %v", markers, err)
		}
	}
}

func TestEditKeepsAttributes(t *testing.T) {
	path := t.TempDir() + "/slurm.conf"
	write(t, path, "old")
	if err := syscall.Setxattr(path, "user.site", []byte("1"), 0); err != nil {
		t.Skip(err)
	}
	if err := new(Change).Edit(path, "new"); err != nil {
		t.Fatal(err)
	}
	if _, err := syscall.Getxattr(path, "user.site", nil); err != nil {
		t.Error(err)
	}
}
