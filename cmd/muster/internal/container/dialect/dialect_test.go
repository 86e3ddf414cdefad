package dialect

import (
	"bytes"
	"encoding/json"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
)

var (
	oci = origin.Config{
		Entrypoint: []string{"/init"}, Cmd: []string{"serve"}, WorkingDir: "/workspace", User: "app",
		Env: []string{"PATH=/opt/bin", "HOME=/home/app", "MODE=image", "PYTORCH_VERSION=2"},
	}
	sif = origin.Config{Cmd: []string{runscript}, Env: []string{"PATH=/bin", "MUSTER_ENV_SCRIPTS=/.singularity.d/env"}}
)

const hostEnv = "HOME=/home/u PATH=/host/bin LD_LIBRARY_PATH=/host/lib PWD=/scratch/u TMPDIR=/local MODE=host TERM=xterm "

// site has no profiles and no devices, so it is the same on every machine.
func site(t *testing.T) entry.Entry {
	e, err := entry.Config{Binds: []string{"/projects", "/sw/site:/data/site:ro"}, Env: []string{"SITE=1"}}.Resolve(nil)
	if err != nil {
		t.Fatal(err)
	}
	return e
}

func caller(moreEnv string) Caller {
	return Caller{Environ: strings.Fields(hostEnv + moreEnv), Home: "/home/u", Dir: "/lustre/u", Umask: 0o077}
}

func TestDocker(t *testing.T) {
	golden(t, "docker-defaults", Docker(Run{Caller: caller("")}, oci))
	golden(t, "docker-root", Docker(Run{Caller: Caller{Root: true}}, oci))
	golden(t, "docker-overrides", Docker(Run{
		Caller: caller(""), Args: []string{"-v"}, Entrypoint: new("/other"), Env: []string{"SITE=2"}, Unset: []string{"MODE"},
		Workdir: "/w", Writable: true, Terminal: true, Site: site(t), LauncherEnv: []string{"PMI_RANK=1"},
		LauncherDirs: []string{"/tmp/pmix"}, Binds: []runtime.Bind{{Source: "/old", Target: "/data"}, {Source: "/new", Target: "/data"}},
	}, oci))
	golden(t, "docker-sif", Docker(Run{Caller: caller("APPTAINER_APPNAME=no"), Env: []string{"SINGULARITY_APPNAME=one"}}, sif))
}

func TestSharedDirectoryHidesNoMountOfTheSite(t *testing.T) {
	site := entry.Entry{Binds: []runtime.Bind{{Source: "/sw/site", Target: "/data/site"}}}
	for dir, covered := range map[string]bool{"/data/site": true, "/data/site/model": true, "/data": false, "/data/model": false} {
		shared := shareddirs.List{Dirs: []shareddirs.Dir{{Path: dir, Real: dir}}}
		step := Step{Shared: shared, Site: site}
		for name, spec := range map[string]runtime.Spec{
			"run": Docker(Run{Shared: shared, Site: site}, oci), "job": job(t, step, oci), "pyxis": Pyxis(step, oci),
		} {
			at := func(source string) int {
				return slices.IndexFunc(spec.Root.Binds, func(b runtime.Bind) bool { return b.Source == source })
			}
			if (at(dir) < 0) != covered || at("/sw/site") < 0 || dir == "/data" && at(dir) > at("/sw/site") {
				t.Errorf("%s with %s mounts %v", name, dir, spec.Root.Binds)
			}
		}
	}
}

func TestApptainer(t *testing.T) {
	for name, r := range map[string]Run{
		"defaults": {Caller: caller("SLURM_ARRAY_TASK_ID=7 APPTAINER_CACHEDIR=/cache")},
		"app":      {Caller: caller("APPTAINER_APPNAME=other"), App: "one"},
		"variables": {
			Caller: caller("APPTAINERENV_A=new SINGULARITYENV_A=old SINGULARITYENV_B=1 APPTAINERENV_HOME=/x " +
				"APPTAINERENV_PREPEND_PATH=/first APPTAINER_BIND=in:/in:ro,/out SINGULARITY_BIND=/ignored SINGULARITY_APP=two"),
			Args: []string{"env"}, Env: []string{"B=2"}, Workdir: "/w",
		},
		"no-scripts": {Caller: caller(""), Env: []string{"MUSTER_ENV_SCRIPTS="}},
	} {
		r.Image = "/images/app.sif"
		spec, err := Apptainer(r, sif)
		if err != nil {
			t.Fatal(err)
		}
		golden(t, "apptainer-"+name, spec)
	}
	if _, err := Apptainer(Run{Caller: caller("APPTAINER_BIND=/a:b")}, sif); err == nil {
		t.Error("an invalid APPTAINER_BIND is accepted")
	}
}

func TestApptainerExtendsPathOfDockerImage(t *testing.T) {
	for env, want := range map[string]string{
		"APPTAINERENV_PREPEND_PATH=/a SINGULARITYENV_APPEND_PATH=/z": "/a:/opt/bin:" + runtime.DefaultPath + ":/z",
		"APPTAINERENV_PREPEND_PATH=/a APPTAINERENV_PATH=/only":       "/only",
	} {
		spec, err := Apptainer(Run{Caller: caller(env)}, oci)
		if got := runtime.Getenv(spec.Command.Env, "PATH"); err != nil || got != want {
			t.Errorf("%s: PATH is %q, want %q: %v", env, got, want, err)
		}
	}
}

func step(t *testing.T, flags string) Step {
	options, err := jobopts.Parse(jobopts.Flags(strings.Fields(flags)), "/lustre/u")
	if err != nil {
		t.Fatal(err)
	}
	return Step{
		Options: options, Dir: "/lustre/u", Environ: strings.Fields(hostEnv + "MASTER_PORT=1"), Tree: "/mnt/rootfs",
		HostPaths: []string{"/var/spool/slurmd", ""}, Site: site(t), Nodes: 2,
		Tasks: Tasks{Total: 4, FirstHost: "n1", JobNumber: 7, RankVar: "SLURM_PROCID", LocalRankVar: "SLURM_LOCALID"},
	}
}

func job(t *testing.T, s Step, image origin.Config) runtime.Spec {
	spec, err := Job(s, image)
	if err != nil {
		t.Fatal(err)
	}
	return spec
}

func TestJob(t *testing.T) {
	golden(t, "job-defaults", job(t, step(t, "image=a"), oci))
	golden(t, "job-sif", job(t, step(t, "image=a image-env=MODE"), sif))
	s := step(t, "image=a image-bind=in:/data:ro,tmpfs:/t,/same image-workdir=sub image-remap-root image-pytorch image-readonly")
	s.Layer, s.Images = "/named/layer", []runtime.Bind{{Source: "/mnt/model", Target: "/data/model", ReadOnly: true}}
	golden(t, "job-options", job(t, s, oci))
}

func TestPyxis(t *testing.T) {
	golden(t, "pyxis-defaults", Pyxis(step(t, "container-image=a"), oci))
	golden(t, "pyxis-options", Pyxis(step(t, "container-image=a container-mounts=./in container-workdir=sub container-env=MODE "+
		"no-container-mount-home container-entrypoint no-image-pytorch"), oci))
}

func TestEmptyEntrypointIsNone(t *testing.T) {
	if spec := job(t, step(t, "image=a image-entrypoint"), origin.Config{Entrypoint: []string{""}}); spec.Startup != nil {
		t.Errorf("%+v", spec.Startup)
	}
}

// golden compares spec with testdata/NAME.yaml, which MUSTER_UPDATE_GOLDEN=1 rewrites.
func golden(t *testing.T, name string, spec runtime.Spec) {
	t.Helper()
	encoded, err := json.Marshal(spec)
	if err != nil {
		t.Fatal(err)
	}
	var value any
	if err := json.Unmarshal(encoded, &value); err != nil {
		t.Fatal(err)
	}
	got, err := yaml.Marshal(withoutZeros(value))
	if err != nil {
		t.Fatal(err)
	}
	file := "testdata/" + name + ".yaml"
	if os.Getenv("MUSTER_UPDATE_GOLDEN") != "" {
		if err := os.WriteFile(file, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile(file); err != nil || !bytes.Equal(got, want) {
		t.Errorf("%s (%v) has\n%s\nbut the result is\n%s", file, err, want, got)
	}
}

// withoutZeros removes the empty fields from decoded JSON.
func withoutZeros(value any) any {
	switch v := value.(type) {
	case []any:
		for i := range v {
			v[i] = withoutZeros(v[i])
		}
		if len(v) == 0 {
			return nil
		}
	case map[string]any:
		for key := range v {
			switch field := withoutZeros(v[key]); field {
			case nil, "", false, 0.0:
				delete(v, key)
			}
		}
		if len(v) == 0 {
			return nil
		}
	}
	return value
}

// bothDialects describes the containers of "muster exec" and of a step for the same caller.
func bothDialects(t *testing.T, env string) (exec, task runtime.Spec, execErr, taskErr error) {
	s := step(t, "image=a")
	s.Environ, s.Site, s.HostPaths = caller(env).Environ, entry.Entry{}, nil
	exec, execErr = Apptainer(Run{Caller: caller(env), Exec: true, Args: []string{"true"}}, oci)
	task, taskErr = Job(s, oci)
	return exec, task, execErr, taskErr
}

func TestStepGetsWhatExecGets(t *testing.T) {
	for _, env := range []string{
		"", "APPTAINER_BIND=in:/in:ro APPTAINERENV_MODE=mine APPTAINERENV_PREPEND_PATH=/first", "SINGULARITY_WRITABLE_TMPFS=1",
		"APPTAINER_HOME=/home/u APPTAINER_CONTAIN=false APPTAINER_OVERLAY= APPTAINER_CACHEDIR=/cache",
	} {
		exec, task, execErr, taskErr := bothDialects(t, env)
		if execErr != nil || taskErr != nil {
			t.Fatal(env, execErr, taskErr)
		}
		task.Root.Tree = ""
		if !reflect.DeepEqual(exec.Root, task.Root) || exec.JobDirs != task.JobDirs {
			t.Errorf("%s:\nexec %+v\nstep %+v", env, exec, task)
		}
		for _, name := range []string{"HOME", "PATH", "MODE"} {
			if want, got := runtime.Getenv(exec.Command.Env, name), runtime.Getenv(task.Command.Env, name); got != want {
				t.Errorf("%s: the step's %s is %q, want %q", env, name, got, want)
			}
		}
		if exec.Root.ReadOnly == strings.Contains(env, "WRITABLE") || !slices.Equal(exec.Command.Args, []string{"true"}) {
			t.Errorf("%s: %+v", env, exec)
		}
	}
}

func TestUnsupportedVariablesAreRefused(t *testing.T) {
	for _, env := range []string{
		"APPTAINER_CONTAINALL=1", "SINGULARITY_CONTAIN=true", "APPTAINER_NO_HOME=1", "APPTAINER_NO_MOUNT=home", "APPTAINER_HOME=/other",
		"APPTAINER_OVERLAY=o.img", "APPTAINER_WRITABLE=1", "SINGULARITY_MOUNT=src=/a,dst=/b", "APPTAINER_ENV_FILE=f",
	} {
		_, _, execErr, taskErr := bothDialects(t, env)
		for _, err := range []error{execErr, taskErr} {
			if err == nil || !strings.Contains(err.Error(), nameOf(env)) {
				t.Errorf("%s: %v", env, err)
			}
		}
	}
}

func TestCleanEnvKeepsTheSelectionOfGPUs(t *testing.T) {
	exec, _, execErr, taskErr := bothDialects(t, "APPTAINER_CLEANENV=1 TOKEN=secret CUDA_VISIBLE_DEVICES=1")
	if env := exec.Command.Env; execErr != nil || runtime.Getenv(env, "TOKEN") != "" || runtime.Getenv(env, "CUDA_VISIBLE_DEVICES") != "1" {
		t.Errorf("%q, %v", env, execErr)
	}
	if taskErr == nil {
		t.Error("a step ignores APPTAINER_CLEANENV")
	}
}
