package config

import (
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"
)

func writeFile(t testing.TB, file, text string) string {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	return file
}

func loadText(t testing.TB, text string) (Config, error) {
	t.Helper()
	return Load(writeFile(t, filepath.Join(t.TempDir(), "agent.yaml"), text), nil)
}

func TestRelativePathStartsAtWorkingDirectory(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	if c, err := loadText(t, "store: {dir: cache}\n"); err != nil || c.Store.Dir != filepath.Join(dir, "cache") {
		t.Errorf("store.dir is %q: %v", c.Store.Dir, err)
	}
}

func TestRefused(t *testing.T) {
	for text, want := range map[string]string{
		"store:\n  quota: 20GiB\n---\nagent:\n  registries: [a.org]\n": "line 3: a second YAML document",
		"cores: 1\n---\n---\ncores: 2\n":                               "second YAML document",
		"cores: 1\n...\ncores: 2\n":                                    "line 2",
		"store: {quota: 1G}\nstore: {dir: /x}\n":                       `line 2: mapping key "store" already defined`,
		"store: {quota: 1G}\nstore.quota: 2G\n":                        "line 2: store.quota is already set in line 1",
		"cores: 1\nCores: 2\n":                                         "cores is already set",
		"stor: {}\n":                                                   "unknown key",
		"stor:\n  quota: 1G\n":                                         `"store.quota"`,
		"~: 1\n":                                                       "no key",
		"cores:3\n":                                                    "space after the colon",
		"store:\n\tdir: /x\n":                                          "not tabs",
		"cores: true\n":                                                "not a whole number",
		"store: {dir: [/a, /b]}\n":                                     "not a list",
		"store: {dir: {a: b}}\n":                                       "not keys",
		"store: {dir: !env /HOME}\n":                                   "YAML tag",
		"store: {dir: ~/cache}\n":                                      "not an absolute path",
		"store: {dir: /scratch/$USER}\n":                               "variables",
		"agent: {auth-file: ~/auth.json}\n":                            "not an absolute path",
		"containerd: {trees: [/a, ~/b]}\n":                             "not an absolute path",
		"cluster: {join: ['file:$HOME/nodes']}\n":                      "not an absolute path",
		"cluster: {groups: ['file:~/topology.conf']}\n":                "not an absolute path",
		"prestage: [./app.sif]\n":                                      "not an absolute path",
		"prestage: ['ghcr.io/A B']\n":                                  "not an image",
		"agent: {registries: [host.org/team/*]}\n":                     "can never match",
		"agent: {registries: ['https://ghcr.io']}\n":                   "can never match",
		"agent: {registries: [index.docker.io]}\n":                     "write docker.io",
		"agent: {registries: [a.org b.org]}\n":                         "can never match",
		"agent: {registries: [*.example.org]}\n":                       "in quotes",
		"agent: {registries: ['']}\n":                                  "only empty items",
		"agent: {metrics: 9464}\n":                                     ":PORT",
		"origin: {plain-http: ['http://reg:5000']}\n":                  "without a scheme",
		"origin: {plain-http: ['*.example.org']}\n":                    "wildcards",
		"mirror: {registry: docker.io/library}\n":                      "not a registry",
		"cluster: {seeds: ['file:/etc/seeds']}\n":                      "can never match",
		"cluster: {schedulers: ['ctl:7464']}\n":                        "can never match",
		"cluster: {schedulers: ['ctl[1-']}\n":                          "can never match",
		"cluster: {join: ['node[1-4]:7946']}\n":                        "not a host",
		"cluster: {issuer: 'https://ctl'}\n":                           "not a host",
		"run: {runtime: docker}\n":                                     "run.runtime",
		"hooks: {pyxis-defaults: [container-writeable]}\n":             "unknown option",
		"entry: {binds: ['/scratch*']}\n":                              "wildcards",
		"entry: {binds: [/scratch/$USER]}\n":                           "variables",
		"entry: {binds: /a /b}\n":                                      "on its own",
		"entry: {env: ['A = 1']}\n":                                    "entry.env",
		"entry: {env: [UCX_NET_DEVICES=mlx5_0:1,mlx5_1:1]}\n":          "commas",
		"entry: {env: [A: 1]}\n":                                       "not keys",
		"entry: {cdi: [nvidia.com/gpu]}\n":                             "entry.cdi",
	} {
		if _, err := loadText(t, text); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "\n") {
			t.Errorf("%q: got %v, want one line with %q", text, err, want)
		}
	}
}

func TestReadAsWritten(t *testing.T) {
	c, err := loadText(t, `---
Agent:
  name: 007
  admins: [0100]
  registries: &sites [ghcr.io, "*.example.org", "reg:5000", file, ""]
agent.requests: 010
origin: {<<: {connections: 3, patience: 5}, connections: 4, plain-http: "*"}
cluster:
  seeds: gpu*, node[01,03-04]
  join: |
    a
    b:1
prestage: [/images/a.sif, "debian:12"]
---
# nothing more
`)
	got := []any{c.Agent.Name, c.Agent.Admins, len(c.Agent.Registries), c.Agent.Requests, c.Origin.Connections, c.Origin.Patience.String(), c.Cluster.Seeds, c.Cluster.Join}
	want := []any{"007", []string{"0100"}, 4, 10, 4, "5s", []string{"gpu*", "node[01,03-04]"}, []string{"a", "b:1"}}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, %v, want %v", got, err, want)
	}
}

func flagSet(t *testing.T, args ...string) *pflag.FlagSet {
	t.Helper()
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	AddFlags(flags)
	if err := flags.Parse(args); err != nil {
		t.Fatal(err)
	}
	return flags
}

func TestPathsOutsideTheFile(t *testing.T) {
	t.Chdir("/usr")
	t.Setenv("HOME", "/home/ada")
	t.Setenv("MUSTER_CLUSTER_KEYS", "keys")
	c, err := Load(os.DevNull, flagSet(t, "--store-dir=~/cache"))
	if err != nil || c.Store.Dir != "/home/ada/cache" || c.Cluster.Keys != "/usr/keys" {
		t.Errorf("%q, %q, %v", c.Store.Dir, c.Cluster.Keys, err)
	}
}

func TestPathsWithDotDotAfterALink(t *testing.T) {
	home, _ := filepath.EvalSymlinks(t.TempDir())
	t.Setenv("HOME", home)
	t.Chdir(home)
	if os.MkdirAll("real/run", 0o755) != nil || os.Symlink("real/run", "link") != nil {
		t.Fatal("cannot make the link")
	}
	for _, start := range []string{home, "~", "."} {
		path, want := start+"/link/../dir", home+"/real/dir"
		c, err := Load(os.DevNull, flagSet(t, "--index-location="+path, "--cluster-keys="+path))
		if err != nil || c.Index.Location != want || c.Cluster.Keys != want {
			t.Errorf("%s: %q, %q, %v", path, c.Index.Location, c.Cluster.Keys, err)
		}
	}
}

func TestSnapshotReplacesTheFile(t *testing.T) {
	dir := t.TempDir()
	head := "agent:\n  socket: " + dir + "/agent.sock\n"
	file := writeFile(t, dir+"/agent.yaml", head+"entry: {binds: [/old], env: ['A=1,2'], profiles: []}\n")
	agent, err := Load(file, flagSet(t, "--hooks-retries=7"))
	if err != nil {
		t.Fatal(err)
	}
	published, err := Publish(agent, file)
	if err != nil {
		t.Fatal(err)
	}
	for _, edited := range []string{head + "entry: {binds: [/new]}\n", head + "entry: {bnids: []}\n", "\t[\n" + head} {
		writeFile(t, file, edited)
		c, snapshot, err := LoadEffective(file, flagSet(t, "--cores=2"))
		if err != nil || !reflect.DeepEqual(snapshot, published) || c.Hooks.Retries != 7 || c.Cores != 2 ||
			!slices.Equal(c.Entry.Binds, []string{"/old"}) || !slices.Equal(c.Entry.Env, []string{"A=1,2"}) || len(c.Entry.Profiles) != 0 {
			t.Errorf("%q: %v, %+v", edited, err, c)
		}
	}
	other := writeFile(t, dir+"/other.yaml", head)
	if c, snapshot, err := LoadEffective(other, nil); err != nil || snapshot.Path != "" || len(c.Entry.Binds) != 0 {
		t.Errorf("with another file: %v, %+v", err, c.Entry)
	}
}

// FuzzFile checks that whatever is accepted reaches the hooks unchanged.
func FuzzFile(f *testing.F) {
	f.Add("store: {dir: /x, quota: 1.5GB}\nhooks.deadline: 1d\nentry:\n  env: [A=1]\n---\n")
	f.Add("origin: &a {<<: *a}\ncluster: {seeds: 'n[1,2]'}")
	f.Fuzz(func(t *testing.T, text string) {
		c, err := loadText(t, strings.ToValidUTF8(text, ""))
		if err != nil {
			return
		}
		c.Agent.Socket = t.TempDir() + "/socket"
		first, err := Publish(c, "")
		_, values, _ := readSnapshot(first.Path, DefaultFile)
		again, err2 := override(values, false, nil)
		if err != nil || err2 != nil {
			t.Fatal(err, err2)
		}
		if second, _ := Publish(again, ""); string(first.Text) != string(second.Text) {
			t.Errorf("%s\nbecame\n%s", first.Text, second.Text)
		}
	})
}
