package main

import (
	"errors"
	"io"
	"os"
	"strings"
	"testing"
)

func TestHints(t *testing.T) {
	for _, tt := range []struct {
		line, want string
		code       int
	}{
		{"setup nodes", "'muster setup node'", 2},
		{"install slrum", "'muster install slurm'", 2},
		{"index app:1", "push", 2},
		{"cache prune", "'muster cache clean'", 2},
		{"help nonsense", "no help on", 2},
		{"help cache nonsense", "'muster cache --help'", 2},
		{"deactivate", "MUSTER_APPTAINER=off", 2},
		{"run --cleanenv app", "--dialect docker", 125},
		{"run -e app.sif ./program", "--cleanenv", 125},
		{"run -e docker://registry.test/app:1", "--cleanenv", 125},
		{"hook slurm prologue", "'muster hook slurm prolog'", 2},
		{"shell app.sif", "exec", 2},
		{"exec -B /data app.sif true", "--bind", 125},
		{"run -it app", "standard input", 125},
		{"run --nv app", "--gpus all", 125},
		{"estimate -N 512 20GB", "use --hosts", 2},
		{"estimate --nodes=512 20GB", "use --hosts", 2},
		{"login -u me registry.test", "docker login", 2},
		{"cache", "", 0},
	} {
		root := new(app).command()
		root.SetOut(io.Discard)
		root.SetArgs(strings.Fields(tt.line))
		if err := root.Execute(); exitCode(err) != tt.code || err != nil && !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: exit code %d: %v", tt.line, exitCode(err), err)
		}
	}
}

func TestVariablesAreNotTakenForImages(t *testing.T) {
	t.Setenv("odd/name", "1")
	if err := refuseImageAsVariable([]string{"IMAGE=./app.sif", "java.home", "APP_*", "odd/name"}); err != nil {
		t.Error(err)
	}
}

func TestPullArguments(t *testing.T) {
	for line, want := range map[string]string{
		"app:1 a.sif":          "app:1 a.sif",
		"a.sif docker://app:1": "docker://app:1 a.sif",
		"docker://team/app:1":  "docker://team/app:1 app_1.sif",
		"team/app":             "team/app app_latest.sif",
	} {
		if ref, file := pullArguments(strings.Fields(line)); ref+" "+file != want {
			t.Errorf("%s: image %s, file %s", line, ref, file)
		}
	}
}

func TestMountAboveTheCacheIsRefused(t *testing.T) {
	home := t.TempDir()
	oneLineError(t, "hide the cache", "mount", "--store-dir", home+"/.cache/muster", home+"/none.sif", home)
}

func TestPullOfADirectory(t *testing.T) {
	source, dir := t.TempDir(), t.TempDir()
	if err := os.WriteFile(source+"/data", []byte("content"), 0o644); err != nil {
		t.Fatal(err)
	}
	for _, args := range [][]string{{source, dir + "/a.sif"}, {dir + "/a.sif", dir + "/b.sif"}} {
		if _, errs, code := inProcess(t, "pull", "--store-dir", dir+"/cache", args[0], args[1]); code != 0 {
			t.Errorf("%s: exit code %d: %s", args[0], code, errs)
		}
	}
}

func TestPullKeepsAFileThatAppearsMeanwhile(t *testing.T) {
	first, second, dir := t.TempDir(), t.TempDir(), t.TempDir()
	for _, sandbox := range []string{first, second} { // changed copies of one image
		err := errors.Join(os.Mkdir(sandbox+"/.singularity.d", 0o755),
			os.WriteFile(sandbox+"/.singularity.d/Singularity", []byte("bootstrap: docker\nfrom: debian\n"), 0o644),
			os.WriteFile(sandbox+"/data", []byte(sandbox), 0o644))
		if err != nil {
			t.Fatal(err)
		}
	}
	a := &app{quiet: true}
	a.cfg.Store.Dir = dir + "/cache"
	pull := func(source string, replace bool) error { return a.pull(t.Context(), source, dir+"/a.sif", "", replace) }
	if err := pull(first, false); err != nil {
		t.Fatal(err)
	}
	before, _ := os.ReadFile(dir + "/a.sif")
	if err := pull(first, false); err != nil {
		t.Errorf("the same image: %v", err)
	}
	if err := pull(second, false); exitCode(err) != exitUsage || !strings.Contains(err.Error(), "--force") {
		t.Errorf("another image: %v", err)
	}
	if after, _ := os.ReadFile(dir + "/a.sif"); string(after) != string(before) {
		t.Error("the file was replaced")
	}
	if err := pull(second, true); err != nil {
		t.Fatal(err)
	}
	if after, _ := os.ReadFile(dir + "/a.sif"); string(after) == string(before) {
		t.Error("--force kept the file")
	}
}
