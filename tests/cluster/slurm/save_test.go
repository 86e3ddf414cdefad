package slurm_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
)

// A container's writes are saved although the agent is down when its step ends.
func TestSaveOutlastsAgent(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1, Set: map[string]string{"origin.plain-http": `["*"]`}})
	endWithoutAgent := func(name, options string) (id, out string) {
		id, out = c.batch("srun " + options + " --image-save=" + name + ".sqsh sh -c " +
			"'echo " + name + " >/which; echo written; until [ -e " + name + " ]; do :; done'")
		c.prints(out, "written")
		c.Nodes[0].Kill()
		c.must(os.WriteFile(c.Users[0].Home+"/"+name, nil, 0o644))
		return id, out
	}
	c.finished(endWithoutAgent("complete", "--image-ready=complete --image="+c.shell("small")))
	c.start(c.Nodes[0])

	r, ref := c.slowImage("large")
	c.index("large")
	r.SetRate(512 << 10)
	id, out := endWithoutAgent("partial", "--image="+ref)
	time.Sleep(15 * time.Second) // longer than other hooks wait for an agent
	r.SetRate(0)
	c.start(c.Nodes[0])
	c.finished(id, out)
	for _, name := range []string{"complete", "partial"} {
		c.same(c.ok("srun", "--image=./"+name+".sqsh", "sh", "-c", which), "h1 "+name)
	}
}

// The saved file has the step's writes and variables, whatever the step has left running.
func TestSaveWithBackgroundProcess(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1, Set: map[string]string{"origin.plain-http": `["*"]`}})
	c.enablePyxis()
	const show = `printf '%q %q\n' "$LINES_OF" "$TEMPLATE"`
	const values = `$'a\\n\nb' \$\{PATH\}/x`
	config := images.RunConfig{Env: []string{images.PathEnv, "LINES_OF=a\\n\nb", "TEMPLATE=${PATH}/x"}, Cmd: []string{"/bin/sh"}}
	ref := c.pushConfigured("busy", config, nil, "/bin/dash", "/bin/bash", "/bin/mkdir", "/bin/touch", "/bin/rm", "/bin/cat")
	c.same(c.script(
		`(umask 077; : >saved.sqsh)`,
		`srun --image=`+ref+` --image-save=saved.sqsh bash -c '(while :; do mkdir /busy; touch /busy/{1..50}; rm -r /busy; done) &>/dev/null & echo mine >/mine'`,
		`stat -c %a saved.sqsh; srun --image=./saved.sqsh cat /mine`,
		"cat >show <<'END'\n"+show+"\nEND",
		`srun --image=./saved.sqsh bash show; srun --image=`+ref+` bash show`,
		`mkdir -p scratch/run; echo beside >scratch/file; ln -s scratch/run run; cd run`,
		`srun --container-image=`+ref+` --container-mounts=$PWD/../file:/file --container-save=$PWD/../linked.sqsh cat /file`,
		`echo ../*.sqsh`), "600", "mine", values, values, "beside", "../linked.sqsh")
}

// A step that fails or is cancelled keeps the file of an earlier step, and its own work too.
func TestSaveOfFailedTasks(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1})
	save := "srun --image=" + c.shell("base") + " --image-save=env.sqsh "
	const show = `for f in env.sqsh env.sqsh.failed; do srun --image=./$f sh -c 'read w </which; echo $w'; done`
	c.same(c.script(
		save+`sh -c 'echo first >/which; exit 1' 2>/dev/null || echo env.*`,
		save+`sh -c 'echo good >/which' 2>/dev/null`,
		save+`sh -c 'echo half >/which; exit 1' 2>&1 | grep -o 'is in .*/env.sqsh.failed' | wc -l`, show,
		save+`sh -c 'echo cancelled >/which; : >ready; while :; do :; done' 2>/dev/null &`,
		`until [ -e ready ]; do sleep 0.1; done; scancel -s TERM $SLURM_JOB_ID.5; wait`, show),
		"env.sqsh", "1", "good", "half", "good", "cancelled")

	id, out := c.batch(save + `sh -c 'echo last >/which; echo written; while :; do :; done'`)
	c.prints(out, "written")
	c.ok("scancel", id)
	c.prints(out, "env.sqsh.failed")

	id, out = c.batch(save + `sh -c 'trap "" TERM; echo killed >/which; echo written; while :; do :; done'`)
	c.prints(out, "written")
	c.ok("scancel", id)
	c.prints(out, "container is not saved")
	c.same(c.script(show), "good", "last")
}

// A job's --image-save is never overwritten or skipped in silence.
func TestSaveOfAJob(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1})
	options := "--image=" + c.shell("base") + " --image-save=job.sqsh"
	const steps = `for f in /first /second; do srun sh -c ": >$f" 2>&1 | grep -c 'replacing what' || true; done`
	const saved = `srun --image=./job.sqsh sh -c 'for f in /first /second; do [ ! -e $f ] || echo $f; done'`
	c.same(c.script("#SBATCH "+options, steps, saved), "0", "1", "/second")
	c.same(c.script("#SBATCH --image-name=all "+options, steps, saved), "0", "0", "/first", "/second")
	if r := c.Run(c.Users[0], "sh", "-c", "sbatch --wrap=true "+options); !strings.Contains(r.Err, "nothing is saved") {
		t.Errorf("sbatch does not say that a job without steps saves nothing: %+v", r)
	}
	const array = `sbatch --wait --array=0-1%1 -o array.%a >&2 --wrap='for f in all $SLURM_ARRAY_TASK_ID; do srun --image-save=$f.sqsh sh -c true; done' `
	c.same(c.ok("sh", "-ec", array+options+"; grep -ho '[a-z0-9]*.sqsh, which another' array.*"), "all.sqsh, which another")
}

// saveSandbox disturbs steps that save a container of ~/sandbox.
func (c *cluster) saveSandbox() {
	home := c.Users[0].Home
	c.root(c.Ctl, "cd "+home+"; head -c 32M /dev/urandom >sandbox/zz; echo old >sandbox/zzz; chown ada sandbox/zz*")
	const saving = `until [ -s .muster-save-* ] || ! kill -0 $!; do sleep 0.01; done; `
	c.same(c.script(
		`srun --image=./sandbox --image-save=changed.sqsh sh -c 'echo new >sandbox/zzz; echo >>sandbox/zz' &`,
		saving+`for s in USR1 TERM QUIT; do scancel -s $s $SLURM_JOB_ID.0 || true; done; wait $!`,
		`srun --image=./changed.sqsh sh -c 'read w </zzz; echo $w'`,
		`srun --image=./sandbox --image-save=killed.sqsh sh -c true &`,
		saving+`scancel -s KILL $SLURM_JOB_ID.2 || true; wait`), "old")
	c.clean()
	if left, _ := filepath.Glob(home + "/.muster-save-*"); left != nil {
		c.t.Errorf("left behind: %s", left)
	}
}
