package step

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/save"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook/hooktest"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/prolog"
	"github.com/muster-hpc/muster/jobhooks"
)

// A step that starts before the mount stages the path in the prolog's record.
func TestStepGetsTheImagePathAsItIs(t *testing.T) {
	const path = "/home/müller/app.sif"
	bin := t.TempDir()
	if err := os.Symlink("/bin/false", bin+"/scontrol"); err != nil {
		t.Fatal(err)
	}
	r, _ := hooktest.New(t, "SLURM_JOB_ID=3", "SLURM_NODEID=0", "MUSTER_HOSTS=n1", "MUSTER_WORKDIR=/", "MUSTER_JOB_OPTIONS=image="+path,
		fmt.Sprint("SLURM_JOB_UID=", os.Geteuid()), "SLURM_JOB_GID=1", "SPANK_MUSTER_IMAGE="+path, "SLURM_CONF="+os.DevNull, "PATH="+bin)
	_ = prolog.New(r).SlurmProlog(t.Context()) // it fails on a node without FUSE
	record, err := job.ReadRecord(job.RecordsOf(r).Path("slurm-3"))
	s, stepErr := New(r).readSlurmStep(t.Context(), false)
	if err := errors.Join(err, stepErr); err != nil || record.Image != path || s.Image != path {
		t.Errorf("record %q, step %q, %v", record.Image, s.Image, err)
	}
}

// saveContainer writes the container at root, whose image is at tree, to a squashfs file.
func saveContainer(t *testing.T, tree, root, saved string) {
	t.Helper()
	config, configErr := job.ReadImageConfig(tree)
	dir, err := os.Open(root)
	if err := errors.Join(configErr, err); err != nil {
		t.Fatal(err)
	}
	defer dir.Close()
	c, partial := save.Container{Root: dir, Image: tree, Config: config}, save.Partial(saved)
	if err := errors.Join(c.Write(t.Context(), partial, saved), os.Rename(partial, saved)); err != nil {
		t.Fatal(err)
	}
}

func TestSavedContainerKeepsItsConfig(t *testing.T) {
	if testing.Short() {
		t.Skip("needs mksquashfs")
	}
	env := []string{"A=it's $b", "LINES=a\\n\nb\n", "QUOTED='${A}'", "TEMPLATE=${PATH}/x", "discovery.type=single"}
	want := origin.Config{Env: env, Entrypoint: []string{"/entry", "it's"}, Cmd: []string{"serve", "-v"}, WorkingDir: "/w"}
	dir := t.TempDir()
	tree, root, saved := dir+"/rootfs", dir+"/container", dir+"/saved.sqsh"
	config, err := json.Marshal(map[string]any{"config": want})
	if err := errors.Join(err, os.MkdirAll(tree+"/etc", 0o755), os.MkdirAll(root+"/etc", 0o755),
		os.WriteFile(filepath.Join(dir, agent.ConfigName), config, 0o644),
		os.WriteFile(tree+"/etc/environment", []byte("STALE=1\n"), 0o644),
		os.WriteFile(root+"/etc/environment", []byte("STALE=1\nADDED=2\n"), 0o644)); err != nil {
		t.Fatal(err)
	}
	saveContainer(t, tree, root, saved)
	img, err := origin.OpenFile(origin.Reference{File: saved}, origin.FileOptions{}).Resolve(t.Context(), "")
	got := img.ConfigFile
	wantEnv := slices.Concat(env, []string{"ADDED=2", "PATH=" + runtime.DefaultPath})
	if err != nil || !slices.Equal(got.Entrypoint, want.Entrypoint) || !slices.Equal(got.Cmd, want.Cmd) || got.WorkingDir != "/w" ||
		!slices.Equal(slices.Sorted(slices.Values(got.Env)), slices.Sorted(slices.Values(wantEnv))) {
		t.Errorf("%+v, %v", got, err)
	}
}

func TestSavedContainerKeepsEditsOfEnrootFiles(t *testing.T) {
	if testing.Short() {
		t.Skip("needs mksquashfs")
	}
	dir := t.TempDir()
	tree, root, saved := dir+"/rootfs", dir+"/container", dir+"/saved.sqsh"
	if err := errors.Join(os.MkdirAll(tree+"/etc", 0o755), os.MkdirAll(root+"/etc", 0o755),
		os.WriteFile(filepath.Join(dir, agent.ConfigName), []byte(`{"config":{"Cmd":["serve"]}}`), 0o644),
		os.WriteFile(tree+"/etc/fstab", []byte("for booting\n"), 0o644),
		os.WriteFile(root+"/etc/fstab", []byte("for booting\n"), 0o644),
		os.WriteFile(root+"/etc/rc.local", []byte("export MINE=1\n"), 0o644)); err != nil {
		t.Fatal(err)
	}
	saveContainer(t, tree, root, saved)
	for file, want := range map[string]string{"etc/fstab": "", "etc/rc.local": "export MINE=1\n"} {
		if got, err := exec.Command("unsquashfs", "-cat", saved, file).Output(); err != nil || string(got) != want {
			t.Errorf("%s: %q, %v; want %q", file, got, err, want)
		}
	}
}

func TestRevisionTellsBuildsOfEqualSizeAndTime(t *testing.T) {
	dir := t.TempDir()
	revision := func(name, content string, hosts ...string) string {
		time.Sleep(20 * time.Millisecond) // a tick of the file system's clock
		file := dir + "/" + name
		if err := errors.Join(os.WriteFile(file, []byte(content), 0o644), os.Chtimes(file, time.Time{}, time.Unix(1, 0))); err != nil {
			t.Fatal(err)
		}
		var s step
		s.Hosts = hosts
		return s.revision(file)
	}
	for _, hosts := range [][]string{{"n1"}, {"n1", "n2"}} {
		if revision("a.sqsh", "old", hosts...) == revision("a.sqsh", "new", hosts...) {
			t.Errorf("%v: a new build has the old revision", hosts)
		}
	}
	if !sharedfs.Contains(dir) && revision("a.sqsh", "new", "n1", "n2") != revision("copy.sqsh", "new", "n1", "n2") {
		t.Error("the nodes' own copies have different revisions")
	}
}

func TestCompleteImageThatFailedIsNotSaved(t *testing.T) {
	for phase, want := range map[string]bool{control.PhaseDone: true, control.PhaseFailed: false} {
		jobs := []control.JobStatus{{}, {State: control.HostState{Mount: "/m", Ready: control.Complete, Phase: phase}}}
		if got, err := verified(jobs, "/m"); got != want || (err == nil) != want {
			t.Errorf("%s: %v, %v", phase, got, err)
		}
	}
}

func TestSaveWaitsForRoomInTheCache(t *testing.T) {
	jobs := []control.JobStatus{{State: control.HostState{Mount: "/m", Phase: control.PhaseFailed, Code: jobhooks.CodeNoSpace}}}
	if done, err := verified(jobs, "/m"); done || err != nil {
		t.Errorf("%v, %v", done, err)
	}
}
