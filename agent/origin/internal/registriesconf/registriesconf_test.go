package registriesconf

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const sample = `
[[registry]]
prefix = "a.example/team"
location = "b.example/moved/"
mirror = [
  {location = "m1.example/cache"},
  {location = "m2.example", pull-from-mirror = "digest-only"},
  {location = "m3.example", pull-from-mirror = "tag-only"},
]
[[registry]]
location = "a.example"
blocked = true
[[registry]]
prefix = "a.example/team/app:old"
location = "b.example/archive:2020"
[[registry]]
prefix = "*.wild.example"
mirror-by-digest-only = true
mirror = [{location = "m1.example"}]
`

func describe(r Route) string {
	if r.Blocked {
		return "blocked"
	}
	var names []string
	for _, s := range append(r.Mirrors, r.Primary) {
		names = append(names, strings.TrimSuffix(s.Host+"/"+s.Repository+":"+s.Tag, ":"))
	}
	return strings.Join(names, " ")
}

func write(t *testing.T, path, text string) string {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestRoute(t *testing.T) {
	c, err := Load([]string{write(t, t.TempDir()+"/r.conf", "\ufeff"+strings.ReplaceAll(sample, "\n", "\r\n"))})
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[Name]string{
		{"a.example", "team/app", "1", ""}:        "m1.example/cache/app:1 m3.example/app:1 b.example/moved/app:1",
		{"a.example", "team/app", "", "sha256:0"}: "m1.example/cache/app m2.example/app b.example/moved/app",
		{"a.example", "team/app", "old", ""}:      "b.example/archive:2020",
		{"a.example", "teams/app", "1", ""}:       "blocked",
		{"a.example.org", "app", "1", ""}:         "a.example.org/app:1",
		{"x.wild.example", "app", "1", ""}:        "x.wild.example/app:1",
		{"x.wild.example", "app", "", "sha256:0"}: "m1.example/app x.wild.example/app",
		{"wild.example", "app", "", "sha256:0"}:   "wild.example/app",
	} {
		if got := describe(c.Route(name)); got != want {
			t.Errorf("%v: %s; want %s", name, got, want)
		}
	}
}

func TestDropIns(t *testing.T) {
	system, home := t.TempDir(), t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("CONTAINERS_REGISTRIES_CONF", "")
	t.Setenv("REGISTRIES_CONFIG_PATH", "")
	write(t, system+"/registries.conf", "[registries.block]\nregistries = ['a.example', 'b.example']")
	write(t, system+"/registries.conf.d/ignored.txt", "[[registry]]\nlocation = 'b.example'")
	broken := write(t, system+"/registries.conf.d/1.conf", "[[registry]]\nlocation = 'https://b.example'")
	dropIn := write(t, home+"/.config/containers/registries.conf.d/0.conf", "[[registry]]\nlocation = 'a.example'")
	files, err := Files(system)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Load(files); err == nil || !strings.Contains(err.Error(), broken) {
		t.Errorf("error %v does not name %s", err, broken)
	}
	write(t, broken, "")
	c, err := Load(files)
	if err != nil {
		t.Fatal(err)
	}
	if c.Route(Name{Host: "a.example", Repository: "app"}).Blocked || !c.Route(Name{Host: "b.example", Repository: "app"}).Blocked {
		t.Errorf("merged to %+v", c)
	}
	own := write(t, home+"/.config/containers/registries.conf", "")
	if got, _ := Files(system); !slices.Equal(got, []string{own, dropIn}) {
		t.Errorf("with the user's own file: %q", got)
	}
}

func FuzzRoute(f *testing.F) {
	f.Add(sample)
	f.Fuzz(func(t *testing.T, text string) {
		c := Config{rules: map[string]rule{}}
		if c.merge("file", []byte(text)) != nil && len(c.rules) > 0 {
			t.Error("a broken file is applied in part")
		}
		r := c.Route(Name{"a.example", "team/app", "1", "sha256:0"})
		for _, s := range append(r.Mirrors, r.Primary) {
			if s.Host == "" || s.Repository == "" || s.Digest != "sha256:0" {
				t.Errorf("source %+v", s)
			}
		}
	})
}
