package wrapper

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
)

func write(t *testing.T, file, text string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o755); err != nil {
		t.Fatal(err)
	}
}

func TestPullNamesFileLikeApptainer(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	write(t, "old.sif", "")
	for _, tt := range []struct{ line, env, want string }{
		{"pull docker://debian", "", "debian_latest.sif"},
		{"pull docker://host:5000/org/app:1.2", "", "app_1.2.sif"},
		{"pull docker://app@sha256:abc", "", "app@sha256_abc.sif"},
		{"pull --name n.img a.sif docker://app", "", "n.img"},
		{"pull --dir d a.sif docker://app", "", "d/a.sif"},
		{"pull docker://app", "SINGULARITY_PULLFOLDER=d", "d/app_latest.sif"},
		{"build a.sif docker://app", "APPTAINER_PULLDIR=d", "a.sif"},
		{"pull old.sif docker://app", "APPTAINER_FORCE=1", "old.sif"},
		{"pull --force=false old.sif docker://app", "APPTAINER_FORCE=1", ""},
		{"pull -F . docker://app", "", ""},
		{"build a docker://app", "APPTAINER_SANDBOX=true", ""},
		{"build --fakeroot a.sif docker://app", "", ""},
		{"pull a.sif docker://app", "SINGULARITY_DIR=d", "a.sif"},
		{"pull docker://app", "APPTAINER_NAME=outer.sif", "app_latest.sif"},
		{"pull old.sif docker://app", "APPTAINER_FORCE=F", ""},
		{"pull a.sif docker://app", "APPTAINER_FORCE=yes", ""},
		{"build a.sif docker://app", "APPTAINER_MKSQUASHFS_ARGS=-comp zstd", ""},
	} {
		t.Run(tt.line, func(t *testing.T) {
			if name, value, ok := strings.Cut(tt.env, "="); ok {
				t.Setenv(name, value)
			}
			command, err := cmdline.Parse(strings.Fields(tt.line))
			if err != nil {
				t.Fatal(err)
			}
			got, err := options{Command: command}.outputFile()
			if (err != nil) != (tt.want == "") || err == nil && got != filepath.Join(dir, tt.want) {
				t.Errorf("%q, %v; want %q", got, err, tt.want)
			}
		})
	}
}

func TestFindsRealProgramBehindLinks(t *testing.T) {
	site, user, real := t.TempDir(), t.TempDir(), t.TempDir()
	write(t, real+"/singularity", "")
	for _, dir := range []string{site, user, user} {
		if err := WriteLinks(dir, "/bin/sh"); err != nil {
			t.Fatal(err)
		}
	}
	path := pathWithoutLinks(user + ":" + site + ":" + real)
	if got, _ := findProgram("apptainer", path); path != real || got != real+"/singularity" {
		t.Errorf("%s in %s", got, path)
	}
	if err := WriteLinks(real, "/bin/sh"); err == nil {
		t.Error("the real program was replaced by a link")
	}
}

func TestRefusesDirectoryThatNeedsQuoting(t *testing.T) {
	for _, name := range []string{"a b", "a:b", "$HOME", "it's", "[exit]", "a;b", "a\nb"} {
		if err := WriteLinks(filepath.Join(t.TempDir(), name), "/bin/sh"); err == nil {
			t.Errorf("%q is accepted", name)
		}
	}
}

func TestScriptIsIdempotent(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "zoë@site")
	if err := WriteLinks(dir, "/bin/sh"); err != nil {
		t.Fatal(err)
	}
	real := t.TempDir()
	write(t, real+"/singularity", "")
	show := `echo "$PATH|$__LMOD_Priority_PATH|$MUSTER_MODULES_SITECONFIG|$LMOD_PACKAGE_PATH"`
	cmd := exec.Command("/bin/sh", "-euc", Script(dir)+Script(dir)+show)
	cmd.Env = []string{"PATH=" + real, "__LMOD_Priority_PATH=/site:-5", "MODULES_SITECONFIG=/site/own.tcl", "LMOD_PACKAGE_PATH=/site"}
	out, err := cmd.CombinedOutput()
	if want := dir + ":" + real + "|" + dir + ":-1000;/site:-5|/site/own.tcl|/site:" + dir + "\n"; err != nil || string(out) != want {
		t.Errorf("%v: %s", err, out)
	}
}
