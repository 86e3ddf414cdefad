package cmdline

import (
	"errors"
	"slices"
	"strings"
	"testing"
)

var lines = []struct{ line, verb, image, output string }{
	{"exec app.sif ls -l", "exec", "app.sif", ""},
	{"exec --nv -B /a:/b --bind=/c -eB/d -CB /e app.sif --bind x", "exec", "app.sif", ""},
	{"exec -B=/a --env A=b --pwd /x -- -odd.sif true", "exec", "-odd.sif", ""},
	{"--quiet --silent exec --home /w --pwd /w x.simg bash -c y", "exec", "x.simg", ""},
	{"-c my.conf run -c docker://debian", "run", "docker://debian", ""},
	{"--quiet run --contain --ipc --no-eval --mount=type=bind,source=/a --net --network none x.sif", "run", "x.sif", ""},
	{"shell -s /bin/zsh --cleanenv=false x.sif", "shell", "x.sif", ""},
	{"instance start --writable-tmpfs oras://r/a:1 name arg", "instance start", "oras://r/a:1", ""},
	{"pull docker://debian", "pull", "docker://debian", ""},
	{"pull --no-https --name a.img.pulling.1 docker://debian", "pull", "docker://debian", ""},
	{"pull a.sif docker://debian -F", "pull", "docker://debian", "a.sif"},
	{"build --force a.sif docker://debian", "build", "docker://debian", "a.sif"},
	{"inspect --json dir", "inspect", "dir", ""},
}

func TestFindsImage(t *testing.T) {
	for _, tt := range lines {
		c, err := Parse(strings.Fields(tt.line))
		if err != nil || c.Verb != tt.verb || c.ImageArg() != tt.image || c.Output != tt.output {
			t.Errorf("%s: %+v, %v", tt.line, c, err)
		}
	}
}

func TestFlagsHaveLongNames(t *testing.T) {
	c, err := Parse(strings.Fields("-q exec -eB/d -B /e --nv=false x.sif --pid"))
	want := []Flag{{"quiet", "true"}, {"cleanenv", "true"}, {"bind", "/d"}, {"bind", "/e"}, {"nv", "false"}}
	if err != nil || !slices.Equal(c.Flags, want) {
		t.Fatalf("%v, %v", c.Flags, err)
	}
	if v, _ := c.Value("bind"); v != "/e" {
		t.Errorf("the last --bind is %q", v)
	}
}

func TestRejectsWhatItCannotFollow(t *testing.T) {
	for line, noImage := range map[string]bool{
		"": true, "cache list": true, "instance stop a": true, "instance": true, "exec --nv": true,
		"exec --new x y.sif": false, "exec -Z x.sif": false, "exec --bind": false, "--version": false,
		"exec --help x.sif": false, "build a.sif": false, "pull a b c": false,
	} {
		if _, err := Parse(strings.Fields(line)); err == nil || errors.Is(err, ErrNoImage) != noImage {
			t.Errorf("%q: %v", line, err)
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, tt := range lines {
		f.Add(tt.line)
	}
	f.Fuzz(func(t *testing.T, line string) {
		c, err := Parse(strings.Split(line, " "))
		if err != nil {
			return
		}
		again, err := Parse(c.WithImage("/other"))
		if err != nil || again.Image != c.Image || !slices.Equal(again.Flags, c.Flags) {
			t.Errorf("with another image: %+v, %v; before: %+v", again, err, c)
		}
	})
}

func TestCleansCache(t *testing.T) {
	for line, want := range map[string]bool{
		"cache clean": true, "-q cache clean -f": true, "cache clean -fT blob,oras": true,
		"cache clean -T oras": false, "cache clean -n": false, "cache clean --days 3": false, "cache list": false, "cache": false,
	} {
		if got := CleansCache(strings.Fields(line)); got != want {
			t.Errorf("%s: %v", line, got)
		}
	}
}
