package queue

import (
	"context"
	"errors"
	"io"
	"os"
	"os/user"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook/hooktest"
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
	conf := Slurm{new(hook.Call)}.Settings()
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
		r, stuck, began := &hook.Call{Err: io.Discard, Environ: []string{"SLURM_CONF=" + conf}}, make(chan error), time.Now()
		defer close(stuck)
		err := Slurm{r}.WithinTimeout(t.Context(), "Epilog", func(context.Context) error { return <-stuck })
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
		if got := (Slurm{&hook.Call{Environ: []string{env}}}).program("scontrol"); got != want {
			t.Errorf("%s: %s", env, got)
		}
	}
}

func TestImageInHomeDirectory(t *testing.T) {
	me, err := user.Current()
	if err != nil {
		t.Skip(err)
	}
	for _, own := range []string{"", "/the/agent's"} {
		t.Setenv("HOME", own)
		for image, want := range map[string]string{
			"~/app.sif": me.HomeDir + "/app.sif", "~/app.tar": me.HomeDir + "/app.tar",
			"oci-archive:~/app.tar": "oci-archive:" + me.HomeDir + "/app.tar", "./a~/app.sif": "/a~/app.sif",
		} {
			r, _ := hooktest.New(t, "SLURM_JOB_ID=3", "SLURM_JOB_UID="+me.Uid, "SLURM_JOB_GID=1", "SPANK_MUSTER_IMAGE="+image)
			if s, _, err := (Slurm{r}).Job(); err != nil || s.Image != want {
				t.Errorf("HOME=%s, %s: %q, %v", own, image, s.Image, err)
			}
		}
	}
}
