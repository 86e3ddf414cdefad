package config

import (
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// Release 23c6fa9 accepted all of these, and gave the setting this value.
func TestMistakesWithoutEffectAreWarnings(t *testing.T) {
	t.Setenv("HOME", "/home/ada")
	for _, c := range []struct {
		text, key string
		want      any
	}{
		{"stor: {}\ncores: 0x10\n", "cores", 16},
		{"store: {dir: !env /cache}\n", "store.dir", "/cache"},
		{"store: {dir: /scratch/$USER}\n", "store.dir", "/scratch/$USER"},
		{"store: {dir: ~/cache}\n", "store.dir", "/home/ada/cache"}, // it made a directory named ~
		{"agent: {registries: [host.org/team/*]}\n", "agent.registries", []string{"host.org/team/*"}},
		{"agent: {registries: ['']}\n", "agent.registries", []string{""}},
		{"agent: {metrics: 9464}\n", "agent.metrics", "9464"},
		{"origin: {plain-http: ['http://reg:5000', reg]}\n", "origin.plain-http", []string{"http://reg:5000", "reg"}},
		{"cluster: {seeds: ['file:/etc/seeds']}\n", "cluster.seeds", []string{"file:/etc/seeds"}},
		{"prestage: [./app.sif]\n", "prestage", []string{"./app.sif"}},
		{"run: {runtime: docker}\n", "run.runtime", "docker"},
		{"entry: {binds: ['/scratch*', /sw]}\n", "entry.binds", []string{"/scratch*", "/sw"}},
		{"entry: {env: [UCX_NET_DEVICES=mlx5_0:1,mlx5_1:1]}\n", "entry.env", []string{"UCX_NET_DEVICES=mlx5_0:1", "mlx5_1:1"}},
		{"entry: {cdi: [nvidia.com/gpu]}\n", "entry.cdi", []string{"nvidia.com/gpu"}},
		{"entry: {env: {}}\ncores: 1\n", "cores", 1},
	} {
		dir := t.TempDir()
		file := writeFile(t, filepath.Join(dir, "agent.yaml"), c.text)
		flags := flagSet(t, "--agent-socket="+dir+"/socket")
		got, warnings, err := LoadTolerant(file, flags)
		if err != nil || len(warnings) != 1 {
			t.Errorf("%q: %v, with the warnings %q", c.text, err, warnings)
			continue
		}
		if _, err := Publish(got, file); err != nil {
			t.Fatal(err)
		}
		inHook, snapshot, err := LoadEffective(file, flags)
		if err != nil || snapshot.Path == "" {
			t.Errorf("%q: a hook does not get the agent's settings: %v", c.text, err)
		}
		for _, config := range []*Config{&got, &inHook} {
			all := Settings(config)
			value := all[slices.IndexFunc(all, func(s Setting) bool { return s.Key == c.key })].Value.Interface()
			if !reflect.DeepEqual(value, c.want) {
				t.Errorf("%q: %s is %#v, want %#v", c.text, c.key, value, c.want)
			}
		}
	}
}

func TestOtherMistakesAreStillRefused(t *testing.T) {
	for _, text := range []string{"stor: {quota: 1G}\n", "cores: many\n", "\t[\n", "entry: {binds: [sw]}\n", "origin: {proxy: 'a b'}\n"} {
		if _, _, err := LoadTolerant(writeFile(t, filepath.Join(t.TempDir(), "agent.yaml"), text), nil); err == nil {
			t.Errorf("%q is accepted", text)
		}
	}
}

// The part of a file that is not read could hold a protection.
func TestFileThatCannotBeReadWholeIsRefused(t *testing.T) {
	for text, want := range map[string]string{
		"cores: 1\n---\npolicy: {command: /bin/false}\n":      "line 2: a second YAML document",
		"cores: 1\n---\npolicy: [\n":                          "yaml: line",
		"policy: {command: /bin/false}\npolicy.command: ''\n": "already set in line 1",
		"policy.command: ''\npolicy: {command: /bin/false}\n": "already set in line 1",
		"cores: 1\n~: {policy: {command: /bin/false}}\n":      "line 2: a value has no key",
	} {
		dir := t.TempDir()
		file, flags := writeFile(t, filepath.Join(dir, "agent.yaml"), text), flagSet(t, "--agent-socket="+dir+"/socket")
		_, _, inCommand := LoadTolerant(file, flags)
		_, _, inHook := LoadEffective(file, flags)
		for _, err := range []error{inCommand, inHook} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%q: got %v, want %q", text, err, want)
			}
		}
	}
}

func TestMistakeInAVariableIsAWarning(t *testing.T) {
	t.Setenv("MUSTER_ORIGIN_PLAIN_HTTP", "http://reg:5000")
	if _, warnings, err := LoadTolerant(writeFile(t, filepath.Join(t.TempDir(), "agent.yaml"), ""), nil); err != nil || len(warnings) != 1 {
		t.Errorf("%v, with the warnings %q", err, warnings)
	}
}
