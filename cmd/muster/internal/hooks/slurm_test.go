package hooks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// TestSlurmSettings: hooks find a setting that is in an included file, also behind one that they cannot read.
func TestSlurmSettings(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("SLURM_CONF", filepath.Join(dir, "slurm.conf"))
	for name, text := range map[string]string{"slurm.conf": "Include nowhere.conf\nInclude times.conf\nTmpFS=/scratch\n", "times.conf": "PrologEpilogTimeout=8\n"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	conf := (&Runner{}).slurmSettings()
	if got := slurm.Deadline(time.Minute, conf); got != 6*time.Second || slurm.Setting(conf, "TmpFS") != "/scratch" {
		t.Errorf("deadline %v of %q", got, conf)
	}
}

func TestStuckHookReturns(t *testing.T) {
	conf := filepath.Join(t.TempDir(), "slurm.conf")
	if err := os.WriteFile(conf, []byte("EpilogTimeout=8\nPrologEpilogTimeout=120\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		r, stuck, began := &Runner{Err: io.Discard, environ: []string{"SLURM_CONF=" + conf}}, make(chan error), time.Now()
		defer close(stuck)
		err := r.withinSlurmTimeout(t.Context(), "Epilog", func(context.Context) error { return <-stuck })
		if took := time.Since(began); err != nil || took != 7200*time.Millisecond {
			t.Errorf("%v after %v", err, took)
		}
	})
}

func TestSlurmProgram(t *testing.T) {
	prefix := t.TempDir()
	want := filepath.Join(prefix, "bin", "scontrol")
	if err := errors.Join(os.Mkdir(filepath.Dir(want), 0o755), os.WriteFile(want, nil, 0o755)); err != nil {
		t.Fatal(err)
	}
	for _, env := range []string{"PATH=" + prefix + "/bin:/usr/bin", "SLURM_CONF=" + prefix + "/etc/slurm.conf"} {
		if got := (&Runner{environ: []string{env}}).slurmProgram("scontrol"); got != want {
			t.Errorf("%s: %s", env, got)
		}
	}
}

// TestOlderPlugin reads a step as a plug-in describes it that has not been reinstalled since muster was upgraded.
func TestOlderPlugin(t *testing.T) {
	r := &Runner{environ: strings.Fields("HOME=/h MUSTER_IMAGE=a/b MUSTER_READY= MUSTER_BIND=/x:/y:ro " +
		"MUSTER_HOSTS=n[1-2] MUSTER_COMPONENTS= MUSTER_STEP_OWN=0 MUSTER_WORKDIR=/w SLURM_JOB_ID=3 SLURM_NODEID=1")}
	r.Hooks.Jobs = t.TempDir()
	s, err := r.readSlurmStep(t.Context())
	got := fmt.Sprintln(s.Image, s.Options.Binds, s.Hosts, s.Here, s.Dir, s.getenv("HOME"))
	if err != nil || got != "a/b [/x:/y:ro] [n1 n2] n2 /w /h\n" {
		t.Errorf("%s, %v", got, err)
	}
}
