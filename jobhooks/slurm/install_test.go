package slurm_test

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

var site = slurm.Site{Muster: "/opt/it's/muster", Jobs: "/run/muster/jobs", Hooks: "/opt/hooks", Plugin: "/opt/spank_muster.so"}

// withKeys returns conf with muster's block, and the notes for the administrator.
func withKeys(conf string) (string, []string) {
	p := slurm.Site{}.Plan(slurm.Cluster{Conf: conf}, site.Keys())
	return slurm.AddLines(conf, p.Conf), p.Notes
}

func TestInstallLeavesWhatItFound(t *testing.T) {
	for _, conf := range []string{"", "ClusterName=x\n", "ClusterName=x", "Prolog=/site/prolog\nPrologFlags=Alloc\nPrologEpilogTimeout=7\n"} {
		with, notes := withKeys(conf)
		if slurm.Setting([]byte(with), "Epilog") != "/opt/hooks/epilog" {
			t.Errorf("no Epilog in %q", with)
		}
		if strings.HasPrefix(conf, "Prolog=") {
			if slurm.Setting([]byte(with), "Prolog") != "/site/prolog" || slurm.Setting([]byte(with), "PrologEpilogTimeout") != "7" || len(notes) != 2 {
				t.Errorf("%q, %q", with, notes)
			}
		} else if len(notes) != 0 {
			t.Errorf("%q: %q", conf, notes)
		}
		for _, after := range []string{"", "Later=1\n"} { // somebody goes on writing behind ours
			want := conf + after
			if conf == "ClusterName=x" && after != "" {
				want = conf + "\n" + after
			}
			if without, _, err := slurm.Split(with + after); err != nil || without != want {
				t.Errorf("%q became %q, %v", conf+after, without, err)
			}
		}
		if without, _, err := slurm.Split(strings.Replace(with, "# muster: end\n", "Site=1\n", 1)); err == nil || !strings.Contains(without, "Site=1") {
			t.Errorf("without the end of our block: %q, %v", without, err)
		}
	}
}

// TestConf reads slurm.conf as Slurm does.
func TestConf(t *testing.T) {
	files := map[string]string{
		"/etc/slurm/slurm.conf": "ClusterName=Big\nprolog = \"/opt/my hooks/p\" # ours\nInclude more.conf\ninclude %c/hooks\nPrologFlags=Alloc,\\\nDeferBatch\r\n",
		"/etc/slurm/more.conf":  "Epilog=/site/epilog",
		"/etc/slurm/big/hooks":  "Include /abs\n",
		"/abs":                  "#Epilog=/no\nPrologEpilogTimeout=30\n",
		"/loop":                 "Include loop\n",
	}
	read := func(path string) ([]byte, error) {
		text, ok := files[path]
		if !ok {
			return nil, &os.PathError{Op: "open", Path: path, Err: os.ErrNotExist}
		}
		return []byte(text), nil
	}
	conf, err := slurm.Whole("/etc/slurm/slurm.conf", read)
	if err != nil {
		t.Fatal(err)
	}
	for key, want := range map[string]string{
		"Prolog": "/opt/my hooks/p", "EPILOG": "/site/epilog", "PrologEpilogTimeout": "30", "PrologFlags": "Alloc,DeferBatch", "Include": "", "TaskProlog": "",
	} {
		if got := slurm.Setting(conf, key); got != want {
			t.Errorf("%s is %q, not %q", key, got, want)
		}
	}
	for _, file := range []string{"/loop", "/nowhere"} {
		if _, err := slurm.Whole(file, read); err == nil {
			t.Errorf("%s can be read", file)
		}
	}
}

// TestScripts runs the scripts as Slurm does, with a muster that says how it was called.
func TestScripts(t *testing.T) {
	dir := t.TempDir()
	s := slurm.Site{Muster: filepath.Join(dir, "it's muster"), Config: filepath.Join(dir, "agent.yaml"), Jobs: filepath.Join(dir, "jobs")}
	names := slices.Sorted(maps.Keys(s.Scripts()))
	if got := fmt.Sprint(names); got != "[epilog epilog-ctld importer prolog prolog-ctld resume]" {
		t.Fatal(got)
	}
	names = slices.DeleteFunc(names, func(n string) bool { return n == "importer" || n == "resume" }) // not for each job
	run := func(name string, env ...string) string {
		t.Helper()
		file := filepath.Join(dir, name)
		if err := os.WriteFile(file, []byte(s.Scripts()[name]), 0o755); err != nil {
			t.Fatal(err)
		}
		cmd := exec.Command(file)
		cmd.Env = append([]string{"SLURM_JOB_ID=3"}, env...)
		out, err := cmd.Output()
		if err != nil {
			t.Errorf("%s %v: %v", name, env, err)
		}
		return strings.TrimSpace(string(out))
	}
	none := []string{"SLURM_JOB_COMMENT=`touch " + dir + "/bad` $(touch " + dir + "/bad); touch " + dir + "/bad"}
	image := append([]string{"SPANK_MUSTER_IMAGE=$(touch " + dir + "/bad)"}, none...)
	for _, n := range names { // without muster
		if got := run(n, image...); got != "" {
			t.Errorf("%s: %q", n, got)
		}
	}
	if err := os.WriteFile(s.Muster, []byte("#!/bin/sh\necho \"$*\"\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	for _, n := range names {
		if got := run(n, none...); got != "" {
			t.Errorf("%s without an image: %q", n, got)
		}
	}
	if err := os.MkdirAll(filepath.Join(s.Jobs, "slurm-3"), 0o755); err != nil {
		t.Fatal(err)
	}
	if got := run("prolog", none...); !strings.HasSuffix(got, "hook slurm prolog") {
		t.Errorf("the prolog of a job that had no epilog: %q", got)
	}
	for _, n := range names {
		if got, want := run(n, image...), "--config "+s.Config+" hook slurm "+n; got != want {
			t.Errorf("%s: %q, want %q", n, got, want)
		}
	}
	if got, want := run("importer"), "--config "+s.Config+" importer"; got != want {
		t.Errorf("importer: %q, want %q", got, want)
	}
	if got := run("prolog", "SLURM_JOB_COMMENT=image=a/b"); got == "" {
		t.Error("a comment's image is not seen")
	}
	if _, err := os.Stat(dir + "/bad"); err == nil {
		t.Error("what a user wrote was executed")
	}
}

func TestCheck(t *testing.T) {
	conf, _ := withKeys("")
	stack := slurm.AddLines("", site.PluginLine()+"\n")
	fine := func(string) error { return nil }
	gone := func(p string) error { return fmt.Errorf("%s is not there", p) }
	ours := func(string) ([]byte, error) { return []byte("# Written by 'muster install slurm'"), nil }
	lost := func(p string) ([]byte, error) { return nil, gone(p) }
	for _, x := range []struct {
		name, conf, stack string
		runs              func(string) error
		read              func(string) ([]byte, error)
		want              string // levels, and a word of each text
	}{
		{"as installed", conf, stack, fine, ours, ""},
		{"nothing", "", "", fine, ours, "fail Prolog:|fail Epilog:|fail TaskProlog:|warn PrologSlurmctld:|warn Alloc:|warn PrologEpilogTimeout|fail plugstack.conf"},
		{"no scripts on this node", conf, stack, gone, ours, "fail /opt/hooks/prolog|fail /opt/hooks/epilog|fail /opt/hooks/task-prolog"},
		{"no plug-in on this node", conf, stack, fine, lost, "fail spank_muster.so is not there"},
		{"required", conf, strings.ReplaceAll(stack, "optional", "required"), fine, ours, "warn required"},
		{"no time", strings.ReplaceAll(conf, "PrologEpilogTimeout=120", "PrologEpilogTimeout=2"), stack, fine, ours, "warn 2 s"},
		{"pyxis", conf, stack + "required /usr/lib/slurm/spank_pyxis.so\n", fine, func(p string) ([]byte, error) {
			if p == slurm.EnrootMounts {
				return lost(p)
			}
			return ours(p)
		}, "fail pyxis"},
		{"a site's own", strings.ReplaceAll(conf, "/opt/hooks/prolog\n", "/etc/slurm/prolog.d/*\n"), stack, fine, ours, ""},
		{"a site's own that calls nobody", conf, stack, fine, func(p string) ([]byte, error) {
			if strings.HasSuffix(p, "/epilog") {
				return []byte("#!/bin/sh\nrm -rf /scratch/$SLURM_JOB_ID"), nil
			}
			return ours(p)
		}, "warn images stay mounted"},
		{"flags that imply Alloc", strings.ReplaceAll(conf, "Alloc,DeferBatch", "Contain"), stack, fine, ours, ""},
	} {
		var want []string
		if x.want != "" {
			want = strings.Split(x.want, "|")
		}
		got := slurm.Cluster{Conf: x.conf, Plugstack: x.stack}.Check(x.runs, x.read)
		if len(got) != len(want) {
			t.Errorf("%s: %+v, want %q", x.name, got, want)
			continue
		}
		for i, w := range want {
			level, word, _ := strings.Cut(w, " ")
			if got[i].Level != level || !strings.Contains(got[i].Text, word) || got[i].Remedy == "" {
				t.Errorf("%s: %+v, want %q", x.name, got[i], w)
			}
		}
	}
}

func TestCheckMemory(t *testing.T) {
	for conf, want := range map[string]int{
		"NodeName=n[1-4] CPUs=4 RealMemory=64000":                                         1,
		"NodeName=n[1-4] RealMemory=64000 MemSpecLimit=1024":                              0,
		"NodeName=n[1-4] RealMemory=60000":                                                0,
		"nodename=DEFAULT RealMemory=64000 # all\nNodeName=n2 CPUs=4":                     1,
		"nodename=DEFAULT RealMemory=64000\nNodeName=n2 RealMemory=32000":                 0,
		"NodeName=n1 RealMemory=64000\nNodeName=n2 CPUs=4\n#NodeName=n2 RealMemory=64000": 0,
		"": 0,
	} {
		if got := slurm.CheckMemory(conf, "n2", 64200); len(got) != want {
			t.Errorf("%s: %+v", conf, got)
		}
	}
}
