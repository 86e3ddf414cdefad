package flux_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// captured is an environment as a real Flux 0.88 gave it to a hook, changed by more.
func captured(t *testing.T, hook string, more map[string]string) func(string) string {
	t.Helper()
	env := map[string]string{}
	for line := range strings.Lines(read(t, "env-"+hook+".txt")) {
		if k, v, ok := strings.Cut(strings.TrimSuffix(line, "\n"), "="); ok && !strings.HasPrefix(k, "==") {
			env[k] = v
		}
	}
	maps.Copy(env, more)
	return func(k string) string { return env[k] }
}

func read(t *testing.T, name string) string {
	t.Helper()
	b, err := os.ReadFile("testdata/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func TestID(t *testing.T) {
	for s, want := range map[string]flux.ID{
		"fmMLvsgj": 1688375132160, "ƒmMLvsgj": 1688375132160, "1688375132160": 1688375132160, // one job, as three hooks saw it
		"f1": 0, "f2": 1, "0": 0, "fjpXCZedGfVQ": 1<<64 - 1, "18446744073709551615": 1<<64 - 1,
	} {
		id, err := flux.ParseID(s)
		if err != nil || id != want {
			t.Errorf("%s: %d, %v, want %d", s, id, err, want)
		}
		if again, err := flux.ParseID(id.String()); err != nil || again != id {
			t.Errorf("%s: %s is %d, %v", s, id, again, err)
		}
	}
	for _, s := range []string{"", "f", "ƒ", "f0", "fO", "f/../x", "-1", "+1", "0x10", "fjpXCZedGfVR", "18446744073709551616", "1 2", "ff1;reboot"} {
		if id, err := flux.ParseID(s); !errors.Is(err, jobhooks.ErrEnvironment) {
			t.Errorf("%q: %d, %v", s, id, err)
		}
	}
}

// spec is the captured jobspec with what a user asks for. Raw JSON, as users may write anything there.
func spec(t *testing.T, system, option string) (s flux.Spec) {
	t.Helper()
	var o map[string]any
	if err := json.Unmarshal([]byte(read(t, "jobspec.json")), &o); err != nil {
		t.Fatal(err)
	}
	sys := o["attributes"].(map[string]any)["system"].(map[string]any)
	if system != "" {
		sys["muster"] = json.RawMessage(system)
	}
	if option != "" {
		sys["shell"].(map[string]any)["options"].(map[string]any)["muster"] = json.RawMessage(option)
	}
	b, err := json.Marshal(o)
	if err == nil {
		err = json.Unmarshal(b, &s)
	}
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestPrologsJob(t *testing.T) {
	j, err := flux.Hook(captured(t, "prolog", nil))
	if err != nil {
		t.Fatal(err)
	}
	var r flux.Resources
	if err := json.Unmarshal([]byte(read(t, "R.json")), &r); err != nil {
		t.Fatal(err)
	}
	if err := flux.Place(&j, r, 1); err != nil {
		t.Fatal(err)
	}
	want := jobhooks.Job{Scheduler: "flux", ID: "fmMLvsgj", Hosts: []string{"node1", "node2", "node3"}, Here: "node2"}
	if fmt.Sprint(j) != fmt.Sprint(want) {
		t.Errorf("%+v, want %+v", j, want)
	}
	if j.Stage() != "flux-fmMLvsgj" || j.Speaks() {
		t.Errorf("stage %s, speaks %v", j.Stage(), j.Speaks())
	}
}

func TestOptionsOfACapturedJobspec(t *testing.T) {
	for _, x := range []struct {
		name, system, option string
		want                 map[string]string
		err                  error
	}{
		{"an attribute", `{"image":"reg.example/app:v2"}`, ``, map[string]string{"image": "reg.example/app:v2"}, nil},
		{"the shell's option", ``, `{"image":"a/b:1","ready":"warm"}`, map[string]string{"image": "a/b:1", "ready": "warm"}, nil},
		{"the option wins", `{"image":"a/b:1","ready":"warm"}`, `{"image":"a/b:2"}`, map[string]string{"image": "a/b:2", "ready": "warm"}, nil},
		{"none", ``, ``, nil, nil},
		{"a number", `{"image":12}`, ``, nil, jobhooks.ErrImage},
		{"-o muster=REF", ``, `"a/b:1"`, nil, jobhooks.ErrImage},
	} {
		s := spec(t, x.system, x.option)
		if got, err := s.Options(); !errors.Is(err, x.err) || !maps.Equal(got, x.want) {
			t.Errorf("%s: %v, %v; want %v, %v", x.name, got, err, x.want, x.err)
		}
	}
}

// TestOneJob: every hook of a job means the same one, however its ID is spelled.
func TestOneJob(t *testing.T) {
	for _, hook := range []string{"prolog", "epilog", "housekeeping"} {
		if j, err := flux.Hook(captured(t, hook, nil)); err != nil || j.Stage() != "flux-fmMLvsgj" {
			t.Errorf("%s: %+v, %v", hook, j, err)
		}
	}
	for name, bad := range map[string]string{"FLUX_JOB_ID": "../../etc", "FLUX_JOB_USERID": ""} {
		if _, err := flux.Hook(captured(t, "prolog", map[string]string{name: bad})); !errors.Is(err, jobhooks.ErrEnvironment) {
			t.Errorf("%s=%q: %v", name, bad, err)
		}
	}
}

func TestPlace(t *testing.T) {
	for _, x := range []struct {
		r    string
		rank int
		want string
	}{
		{`{"execution":{"R_lite":[{"rank":"0-2"}],"nodelist":["node[1-3]"]}}`, 0, "[node1 node2 node3] node1"},
		{`{"execution":{"R_lite":[{"rank":"3,7-8"}],"nodelist":["node[3,7]","login"]}}`, 8, "[node3 node7 login] login"},
		{`{"execution":{"R_lite":[{"rank":"1,3"},{"rank":"2"}],"nodelist":["a[1-3]"]}}`, 2, "[a1 a2 a3] a2"}, // grouped by cores
		{`{"execution":{"R_lite":[{"rank":"0-3"}],"nodelist":["vm,vm,vm,vm"]}}`, 3, "[vm] vm"},               // flux start -s 4
		{`{"execution":{"R_lite":[{"rank":"0-1"}],"nodelist":["node[1-2]"]}}`, 5, ""},
		{`{"execution":{"R_lite":[{"rank":"0-99999999999"}],"nodelist":["node[1-2]"]}}`, 0, ""},
		{`{"execution":{"R_lite":[{"rank":"0"}],"nodelist":["$(x)"]}}`, 0, ""},
		{`{}`, 0, ""},
	} {
		var r flux.Resources
		if err := json.Unmarshal([]byte(x.r), &r); err != nil {
			t.Fatal(err)
		}
		var j jobhooks.Job
		err := flux.Place(&j, r, x.rank)
		if got := fmt.Sprint(j.Hosts, " ", j.Here); err == nil && got != x.want || err != nil && (x.want != "" || !errors.Is(err, jobhooks.ErrEnvironment)) {
			t.Errorf("%s, rank %d: %s, %v, want %q", x.r, x.rank, got, err, x.want)
		}
	}
}

func TestTell(t *testing.T) {
	j := jobhooks.Job{ID: "f1"}
	for v, want := range map[jobhooks.Verdict]string{
		jobhooks.Go: "[] 0", jobhooks.Wait: "[] 0", jobhooks.Leave: "[] 0", jobhooks.Retry: "[] 0", jobhooks.Broken: "[] 1",
		jobhooks.Hold: "[job raise --type=muster --severity=0 --message=m n f1] 0",
	} {
		run, fail := flux.Tell(j, v, "m n")
		if got := fmt.Sprint(run, fail); got != want {
			t.Errorf("%s: %s, want %s", v, got, want)
		}
	}
}

// TestShells: the job whose tasks a shell starts, and on which node.
func TestShells(t *testing.T) {
	batch := `{"jobid":1688375132160,"rank":1,"jobspec":{"tasks":[{"command":["flux","broker","{{tmpdir}}/script"]}],"attributes":{"system":{"muster":{"image":"a/b:1"}}}},` +
		`"R":{"execution":{"R_lite":[{"rank":"4-5"}],"nodelist":["node[5-6]"]}}}`
	within := `{"jobid":5,"rank":0,"jobspec":{"tasks":[{"command":["hostname"]}],"attributes":{"system":{"environment":{"HOME":"/home/ada"},"shell":{"options":%s}}}},` +
		`"R":{"execution":{"R_lite":[{"rank":"0"}],"nodelist":["node5"]}}}`
	plain := fmt.Sprintf(within, "{}")
	for _, x := range []struct {
		name, info string
		env        map[string]string
		want       string // stage, here
		err        error
	}{
		{"as a shell of Flux 0.88 said it", read(t, "shell.json"), nil, "flux-f74wDefWF node4", nil},
		{"flux batch", batch, nil, "flux-fmMLvsgj node6", nil},
		{"flux run within", plain, map[string]string{flux.VarJob: "flux-fmMLvsgj"}, "flux-fmMLvsgj node5", nil},
		{"a Flux within a Slurm job", plain, map[string]string{flux.VarJob: "slurm-12"}, "slurm-12 node5", nil},
		{"a stage that is a path", plain, map[string]string{flux.VarJob: "flux-../../etc", flux.VarImage: "a"}, "", jobhooks.ErrEnvironment},
	} {
		s, err := flux.ParseShell([]byte(x.info))
		if err != nil {
			t.Fatal(err)
		}
		j, err := s.Place(func(k string) string { return x.env[k] })
		if !errors.Is(err, x.err) {
			t.Errorf("%s: %v, want %v", x.name, err, x.err)
		}
		if got := j.Stage() + " " + j.Here; err == nil && got != x.want {
			t.Errorf("%s: %q, want %q", x.name, got, x.want)
		}
		if s.Spec.Instance() != (x.name == "flux batch") {
			t.Errorf("%s: instance %v", x.name, s.Spec.Instance())
		}
		if h := s.Env("HOME"); x.info != batch && h != "/home/ada" {
			t.Errorf("%s: HOME is %q", x.name, h)
		}
	}
	if _, err := flux.ParseShell([]byte("{")); !errors.Is(err, jobhooks.ErrEnvironment) {
		t.Error(err)
	}
}

var site = flux.Site{
	Muster: "/opt/it's/muster", Jobs: "/run/muster/jobs", Hooks: "/opt/hooks", Plugin: "/opt/flux_muster.so", Flux: "/etc/flux",
}

// guide is a site whose hooks run all scripts of a directory, through what Flux brings for that.
var guide = map[string]string{
	"system/conf.d/system.toml": `exec.imp = "/usr/libexec/flux/flux-imp"
access.allow-root-owner = true
[job-manager]
plugins = [ { load = "perilog.so" } ]
prolog.per-rank = true
epilog.per-rank = true
housekeeping.release-after = "30s"
`,
	"imp/conf.d/imp.toml": `[run]
prolog = { path = "/usr/libexec/flux/cmd/flux-run-prolog", allowed-environment = [ "FLUX_*" ] }
epilog = { path = "/usr/libexec/flux/cmd/flux-run-epilog", allowed-environment = [ "FLUX_*" ] }
housekeeping = { path = "/usr/libexec/flux/cmd/flux-run-housekeeping", allowed-environment = [ "FLUX_*" ] }
`,
}

var prologOnly = map[string]string{
	"system/conf.d/system.toml": "exec.imp = '/imp'\n[job-manager]\nplugins = [ { load = 'perilog.so' } ]\nprolog.per-rank = true\n",
	"imp/conf.d/imp.toml":       "run.prolog.path = '/usr/libexec/flux/cmd/flux-run-prolog'\n",
}

func with(have map[string]string, path, text string) map[string]string {
	have = maps.Clone(have)
	have[path] = text
	return have
}

func TestFiles(t *testing.T) {
	for _, x := range []struct {
		name  string
		have  map[string]string
		files string // and a word of each note
		with  []string
		out   []string // must not be in the instance's file
		notes []string
	}{
		{"an instance of one user", nil, "shell/lua.d/muster.lua system/conf.d/muster.toml", []string{`plugins = [ { load = "perilog.so" } ]`, `command = [ "/opt/hooks/prolog" ]`, "per-rank = true"}, nil, nil},
		{
			"through the IMP",
			map[string]string{"system/conf.d/exec.toml": "[exec]\nimp = \"/usr/libexec/flux/flux-imp\"\n", "imp/conf.d/imp.toml": "[exec]\nallowed-users = [ 'ops' ]\n"},
			"imp/conf.d/muster.toml shell/lua.d/muster.lua system/conf.d/muster.toml",
			[]string{"[job-manager.epilog]"},
			[]string{"command"},
			nil,
		},
		{
			"a site with hooks of its own",
			map[string]string{
				"system/conf.d/system.toml": "[exec]\nimp = \"/x\"\n[job-manager]\nplugins = [ { load = \"mine.so\" } ]\n[ job-manager . prolog ]\n",
				"system/conf.d/a.toml":      "job-manager = { epilog = { command = [\"/mine\"] } }\n",
				"imp/conf.d/imp.toml":       "[run.prolog]\n",
			},
			"shell/lua.d/muster.lua", nil, nil,
			[]string{"perilog.so", "/opt/hooks/prolog", "per-rank = true to [job-manager.prolog]", "/opt/hooks/epilog", "per-rank = true to [job-manager.epilog]", "[run] tables"},
		},
		{
			"an IMP with a prolog and no epilog", prologOnly, "shell/lua.d/muster.lua", nil, nil,
			[]string{"prolog stays disabled", "[run.epilog]", "[run.housekeeping]"},
		},
		{
			"the same, after the epilog's note was followed",
			with(prologOnly, "imp/conf.d/imp.toml", prologOnly["imp/conf.d/imp.toml"]+"run.epilog.path = '/opt/hooks/epilog'\n"),
			"shell/lua.d/muster.lua system/conf.d/muster.toml system/prolog.d/muster",
			[]string{"[job-manager.epilog]"},
			[]string{"housekeeping"},
			[]string{"[run.housekeeping]"},
		},
		{
			"as Flux's guide for administrators has it", guide,
			"shell/lua.d/muster.lua system/epilog.d/muster system/housekeeping.d/muster system/prolog.d/muster",
			nil, nil, nil,
		},
		{
			"the same, with a script that takes the place of all",
			with(guide, "system/prolog", "#!/bin/sh\n"), "shell/lua.d/muster.lua system/epilog.d/muster system/housekeeping.d/muster", nil, nil,
			[]string{"call /opt/hooks/prolog"},
		},
	} {
		files, notes, err := site.Files(x.have)
		if err != nil {
			t.Errorf("%s: %v", x.name, err)
		}
		if got := strings.Join(slices.Sorted(maps.Keys(files)), " "); got != x.files {
			t.Errorf("%s: %s, want %s", x.name, got, x.files)
		}
		text := files["system/conf.d/muster.toml"]
		for _, w := range x.with {
			if !strings.Contains(text, w) {
				t.Errorf("%s: no %q in\n%s", x.name, w, text)
			}
		}
		for _, w := range x.out {
			if strings.Contains(text, w) {
				t.Errorf("%s: %q in\n%s", x.name, w, text)
			}
		}
		if len(notes) != len(x.notes) {
			t.Errorf("%s: %q, want %q", x.name, notes, x.notes)
			continue
		}
		for i, w := range x.notes {
			if !strings.Contains(notes[i], w) {
				t.Errorf("%s: %q, want %q", x.name, notes[i], w)
			}
		}
		if imp := files["imp/conf.d/muster.toml"]; imp != "" && !strings.Contains(imp, `allowed-users = ["ops"]`) {
			t.Errorf("%s: the instance's owner may not run hooks:\n%s", x.name, imp)
		}
		for name := range files {
			if !slices.Contains(flux.Ours, name) {
				t.Errorf("%s is not known as ours", name)
			}
		}
	}
}

// useGuide makes a configuration that of a site as Flux's guide has it, with what is installed there.
func useGuide(have map[string]string) {
	clear(have)
	files, _, _ := site.Files(guide)
	maps.Copy(have, guide)
	maps.Copy(have, files)
}

func TestCheck(t *testing.T) {
	fine := func(string) error { return nil }
	gone := func(p string) error { return fmt.Errorf("%s is not there", p) }
	ours := func(string) ([]byte, error) { return []byte("# Written by 'muster install flux'"), nil }
	lost := func(p string) ([]byte, error) { return nil, gone(p) }
	const imp = "[exec]\nimp = \"/usr/libexec/flux/flux-imp\"\n[access]\nallow-root-owner = true\n"
	for _, x := range []struct {
		name, exec string
		change     func(map[string]string)
		runs       func(string) error
		read       func(string) ([]byte, error)
		want       []string // level, and a word of each text
	}{
		{"as installed", "", nil, fine, ours, nil},
		{"as installed, through the IMP", imp, nil, fine, ours, nil},
		{"nothing", "", func(have map[string]string) { clear(have) }, fine, ours, []string{"fail muster.lua", "fail perilog.so", "fail [job-manager.prolog]", "fail [job-manager.epilog]"}},
		{"no scripts on this node", "", nil, gone, ours, []string{"fail prolog: /opt/hooks/prolog", "fail epilog: /opt/hooks/epilog"}},
		{"nor through the IMP", imp, nil, gone, ours, []string{"fail prolog: /opt/hooks/prolog", "fail epilog: /opt/hooks/epilog"}},
		{"no plug-in on this node", "", nil, fine, lost, []string{"fail /opt/flux_muster.so is not there"}},
		{
			"one rank", "", func(have map[string]string) {
				have["system/conf.d/muster.toml"] = strings.Replace(have["system/conf.d/muster.toml"], "per-rank = true", "", 1)
			}, fine, ours, []string{"fail the prolog runs on a job's first node only"},
		},
		{
			"an IMP that nobody told", imp, func(have map[string]string) { delete(have, "imp/conf.d/muster.toml") }, fine, ours,
			[]string{"fail no [run.prolog]", "fail no [run.epilog]"},
		},
		{
			"an IMP that keeps all to itself", imp, func(have map[string]string) {
				have["imp/conf.d/muster.toml"] = strings.ReplaceAll(have["imp/conf.d/muster.toml"], "FLUX_*", "PATH")
			}, fine, ours, []string{"fail environment variables to the prolog", "fail environment variables to the epilog"},
		},
		{
			"no TOML", "", func(have map[string]string) { have["system/conf.d/site.toml"] = "[exec\n" }, fine, ours, []string{"fail system/conf.d/site.toml"},
		},
		{
			"hooks of the site's own", "", nil, fine, func(p string) ([]byte, error) { return []byte("#!/bin/sh\n"), nil }, []string{"warn the prolog, /opt", "warn the epilog, /opt"},
		},
		{"scripts of a directory", "", func(have map[string]string) { useGuide(have) }, fine, ours, nil},
		{
			"scripts of a directory, without ours", "", func(have map[string]string) {
				useGuide(have)
				delete(have, "system/prolog.d/muster")
				have["system/epilog"] = "#!/bin/sh\n"
			}, fine, ours, []string{"fail the prolog that Flux runs", "fail the epilog that Flux runs"},
		},
		{"root may not read", strings.ReplaceAll(imp, "true", "false"), nil, fine, ours, []string{"warn root may not read"}},
	} {
		have := map[string]string{"system/conf.d/exec.toml": x.exec}
		site := site
		site.Launchers = true
		files, _, _ := site.Files(have)
		maps.Copy(have, files)
		if x.change != nil {
			x.change(have)
		}
		got := flux.Check(have, x.runs, x.read)
		if len(got) != len(x.want) {
			t.Errorf("%s: %+v, want %q", x.name, got, x.want)
			continue
		}
		for i, w := range x.want {
			level, word, _ := strings.Cut(w, " ")
			if got[i].Level != level || !strings.Contains(got[i].Text, word) || got[i].Remedy == "" {
				t.Errorf("%s: %+v, want %q", x.name, got[i], w)
			}
		}
	}
}

// TestMissingPlugin runs the file that the shell reads on a node where the plug-in is not.
func TestMissingPlugin(t *testing.T) {
	if testing.Short() {
		t.Skip("needs Lua")
	}
	rc := filepath.Join(t.TempDir(), "muster.lua")
	text := flux.Site{Muster: "/usr/bin/muster", Plugin: "/nosuch.so"}.Rc()
	if err := os.WriteFile(rc, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	for _, x := range []struct {
		options, system string
		dies            bool
	}{{"", "", false}, {"muster = { image = 'a' }", "", true}, {"", "muster = { image = 'a' }", true}} {
		shell := fmt.Sprintf(`shell = { options = { %s }, info = { jobspec = { attributes = { system = { %s } } } }, getenv = function (k) return ({ MUSTER_SHARED_DIRS = "/data" })[k] end, die = function (m) error (m) end } dofile (%q)`, x.options, x.system, rc)
		out, err := exec.Command("lua5.1", "-e", shell).CombinedOutput()
		if (err != nil) != x.dies || x.dies && !strings.Contains(string(out), "/nosuch.so is missing") {
			t.Errorf("%+v: %v: %s", x, err, out)
		}
	}
}
