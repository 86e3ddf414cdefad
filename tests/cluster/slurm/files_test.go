package slurm_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

const sifDefinition = `Bootstrap: scratch
%setup
	cp -L --parents /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*') "$APPTAINER_ROOTFS"
	echo sif >"$APPTAINER_ROOTFS/which"
%environment
	export GREETING="$(echo hello)"
`

// An ordinary user runs image files from the home directory on two nodes.
func TestImageFiles(t *testing.T) {
	c := newCluster(t, slurm.Options{Nodes: 2})
	home := c.Users[0].Home
	c.run("SIF", func() {
		c.must(os.WriteFile(home+"/app.def", []byte(sifDefinition), 0o644))
		tools.Apptainer(c.t, "build", home+"/app.sif", home+"/app.def")
		c.must(os.Chmod(home+"/app.sif", 0o644))
		c.same(c.ok("srun", "-N2", "--image=app.sif", "sh", "-c", which+"; echo $GREETING"), "h1 sif", "h2 sif", "hello", "hello")
		c.must(os.Chmod(home+"/app.sif", 0o600)) // root's, and cached by now
		c.fails([]string{"permission denied"}, "srun", "--image=app.sif", "sh", "-c", "true")
	})
	for _, format := range []string{"docker-archive", "oci-archive"} {
		c.run(format, func() {
			c.shell(format)
			file := home + "/" + format + ".tar"
			if out, err := exec.CommandContext(c.t.Context(), "skopeo", "copy", "--src-tls-verify=false",
				"docker://"+c.Direct()+"/"+format, format+":"+file).CombinedOutput(); err != nil {
				c.t.Fatalf("skopeo: %v: %s", err, out)
			}
			c.must(os.Chmod(file, 0o644))
			c.same(c.ok("srun", "-N2", "--image="+format+":"+file, "sh", "-c", which), "h1 "+format, "h2 "+format)
		})
	}
}

// An ordinary user runs a sandbox with a model directory on two nodes. Later steps see new versions of the model,
// and leave no mounts behind.
func TestDirectories(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 2})
	home := c.Users[0].Home
	c.must(os.WriteFile(home+"/app.def", []byte(sifDefinition), 0o644))
	tools.Apptainer(c.t, "build", "--sandbox", home+"/sandbox", home+"/app.def")
	c.must(os.Chmod(home+"/sandbox", 0o755))
	const step = `srun --image-mount=./model:/model sh -c 'read w </model/weights; echo $GREETING $w'`
	status := binary + " --config " + c.Dir + "/here/agent.yaml status"
	released := `srun --image=none -N1 sh -c '` + status + ` | grep -o -e /model -e /sandbox | uniq'`
	c.same(c.script("#SBATCH -N2 --image=./sandbox",
		`srun --image=none -N1 sh -c 'mkdir model; echo one >model/weights'`, step,
		`srun --image=none -N1 sh -c 'echo two >model/new; mv model/new model/weights'`, step,
		`srun --image=none -N1 sh -c 'echo six >model/weights'`, step, released),
		"hello one", "hello one", "hello two", "hello two", "hello six", "hello six", "/sandbox")
	c.ok("cp", "-r", "sandbox", "own")
	const inheriting = `srun sh -c 'read w </model/weights; read r </which; echo $w $r'`
	c.same(c.script("#SBATCH -N2 --image=./own --image-mount=./model:/model", inheriting,
		"echo ten >model/weights; echo new >own/which", inheriting), "six sif", "six sif", "ten new", "ten new")
	if log := c.Logs("agent.log", 1<<20); strings.Contains(log, "still in use") { // unmounting then delays the end of the step
		t.Error("a step released a mount while its container was open")
	}
	c.run("saving", c.saveSandbox)
	c.run("step after the epilog", c.stepAfterEpilog)
}
