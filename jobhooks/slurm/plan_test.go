package slurm_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

const pyxisLine = "required /usr/lib/slurm/spank_pyxis.so\n"

func TestPlan(t *testing.T) {
	const configless = "SlurmctldParameters=idle_on_node_suspend,enable_configless\n"
	s := site
	s.Launchers = "/etc/slurm"
	for _, x := range []struct {
		version, conf, plugstack string
		prolog, taskProlog       string
		nodesFirst               bool
	}{
		{"22.05.8", "", "", "/etc/slurm/muster-prolog", "/etc/slurm/muster/task-prolog", false},
		{"23.11.1", "Prolog=/site/p", "", "", "/etc/slurm/muster-task-prolog", false},
		{"24.05.0", "Prolog=/site/p TaskProlog=/site/t", "", "/etc/slurm/muster-prolog", "", false},
		{"23.02.7", configless, "", "/opt/hooks/prolog", "/opt/hooks/task-prolog", true},
		{"24.11.5", configless, "", "muster-prolog", "/opt/hooks/task-prolog", true},
		{"26.05.3", configless, "", "muster-prolog", "muster-task-prolog", false},
		{"24.11.6", "", pyxisLine, "/etc/slurm/muster-prolog", "", true},
		{"24.11.7", "", pyxisLine, "/etc/slurm/muster-prolog", "/opt/hooks/task-prolog", true},
		{"24.11.6", "", "#" + pyxisLine, "/etc/slurm/muster-prolog", "/etc/slurm/muster-task-prolog", false},
	} {
		p := s.Plan(slurm.Cluster{Version: slurm.ParseVersion(x.version), Conf: x.conf, Plugstack: x.plugstack}, s.Keys())
		got := slurm.Cluster{Conf: p.Conf}
		if got.Get("Prolog") != x.prolog || got.Get("TaskProlog") != x.taskProlog || p.NodesFirst != x.nodesFirst {
			t.Errorf("%+v: nodes first %v\n%s", x, p.NodesFirst, p.Conf)
		}
		if strings.HasPrefix(p.Plugstack, "required") != (x.plugstack == pyxisLine && x.taskProlog == "") {
			t.Errorf("%+v: %s", x, p.Plugstack)
		}
		if (got.Get("PrologEpilogTimeout") == "") != strings.Contains(x.conf, "/site/") {
			t.Errorf("%+v: a timeout is added exactly if the site has no hooks:\n%s", x, p.Conf)
		}
	}
	c := slurm.Cluster{Conf: "Prolog=/etc/prolog.d/*.sh\n"}
	const dropIn = "/etc/prolog.d/muster-prolog.sh"
	if p := s.Plan(c, s.Keys()); p.Launchers[dropIn] == "" || len(p.Notes) > 0 || !slices.Contains(s.LauncherFiles(c), dropIn) {
		t.Errorf("no drop-in for a pattern: %+v", p)
	}
}

func TestClusterCheck(t *testing.T) {
	installed := site.Plan(slurm.Cluster{}, site.Keys())
	for _, x := range []struct{ version, conf, plugstack, file, want string }{
		{"24.11.5", "Prolog=/site/other", "", "true", ""},
		{"22.05.8", "Prolog=/site/other", "", "true", "warn Prolog=/site/other does not call"},
		{"24.11.5", "TaskProlog=/site/t", "", "echo export A=1", "fail TaskProlog=/site/t does not call"},
		{"24.11.5", "TaskProlog=/site/t", "", "/usr/lib/muster/slurm/task-prolog || exit\necho export A=1", ""},
		{"25.05.1", "", pyxisLine, "", "fail on Slurm 25.05.1"},
		{"25.05.2", "", pyxisLine, "", ""},
		{"26.05.3", "PrologTimeout=4", "", "", "warn PrologTimeout is 4 s"},
		{"26.05.3", "NamespaceType=namespace/linux", "", "defaults:\n  # shared: true\n", "shared: true"},
		{"26.05.3", "NamespaceType=namespace/linux", "", "defaults:\n  shared: true\n", ""},
		{"24.11.5", "JobContainerType=job_container/tmpfs", "", "BasePath=/j", ""},
		{"24.11.5", "JobContainerType=job_container/tmpfs\nSlurmdParameters=contain_spank", "", "BasePath=/j", "Shared=true"},
	} {
		c := slurm.Cluster{Version: slurm.ParseVersion(x.version), Dir: "/site", Conf: installed.Conf + x.conf, Plugstack: installed.Plugstack + x.plugstack}
		found := c.Check(func(string) error { return nil }, func(path string) ([]byte, error) {
			if strings.HasPrefix(path, "/site/") {
				return []byte(x.file), nil
			}
			return []byte("muster"), nil
		})
		if len(found) != min(1, len(x.want)) || !strings.Contains(fmt.Sprint(found), x.want) {
			t.Errorf("%+v: %v", x, found)
		}
	}
}

func TestSplitAfterEditing(t *testing.T) {
	conf := slurm.AddLines("A=1\n", "Prolog=/p\n")
	for text, want := range map[string]string{
		strings.ReplaceAll(conf, "\n", "\r\n"): "A=1\r\n", strings.TrimSpace(conf): "A=1\n", "\ufeff" + conf: "\ufeffA=1\n",
	} {
		if rest, ours, err := slurm.Split(text); err != nil || rest != want || ours != "Prolog=/p\n" || slurm.Setting([]byte(rest), "A") != "1" {
			t.Errorf("%q: %q, %q, %v", text, rest, ours, err)
		}
	}
}

func FuzzConf(f *testing.F) {
	f.Add("SlurmctldHost=a(b) Prolog=\"/p.d/*\" # 24.11.5\r\noptional muster.so a=\\\nb")
	f.Fuzz(func(t *testing.T, conf string) {
		c := slurm.Cluster{Version: slurm.ParseVersion(conf), Conf: conf, Plugstack: conf}
		c.Controllers()
		c.Plugin()
		block := site.Plan(c, site.Keys()).Conf
		rest, ours, err := slurm.Split(slurm.AddLines(conf, block))
		if !strings.Contains(conf, "# muster:") && (err != nil || rest != conf || ours != block) {
			t.Errorf("%q became %q and %q: %v", conf, rest, ours, err)
		}
	})
}
