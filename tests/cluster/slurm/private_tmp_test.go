package slurm_test

import (
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
)

// TestPrivateTmp is about image files in a /tmp that job_container/tmpfs gives to each job.
func TestPrivateTmp(t *testing.T) {
	onOneProcessor(t)
	t.Setenv("TMPDIR", "/var/tmp")
	eachSlurm(t, func(t *testing.T, in slurm.Installation) {
		c := newCluster(t, slurm.Options{
			Slurm: in, Nodes: 1, Conf: "JobContainerType=job_container/tmpfs\nPrologFlags=Alloc,Contain,DeferBatch\n",
			Files: map[string]string{"job_container.conf": "AutoBasePath=true\nBasePath=@DIR@/here/private\n"},
		})
		const saved = "/tmp/muster-private-tmp-test.sqsh"
		defer os.Remove(saved)
		c.same(c.script("#SBATCH --image="+c.shell("private"), "mkdir /tmp/own",
			"umask 027; srun --image-save="+saved+" sh -c true; stat -c %a "+saved,
			"umask 077; srun --image-save=/tmp/own/a.sqsh sh -c true; stat -c %a /tmp/own/a.sqsh",
			"umask 002; srun --image-save=home.sqsh sh -c true; stat -c %a home.sqsh",
			"srun --image-save=/tmp/missing/a.sqsh sh -c 'echo RAN' || echo refused",
			"sbcast home.sqsh /tmp/sent.sqsh; srun --image=/tmp/sent.sqsh sh -c 'echo RAN' || echo refused",
		), "640", "600", "664", "refused", "refused")
		if _, err := os.Stat(saved); err == nil {
			t.Error("the container was saved in the node's /tmp")
		}
		stderr, _ := os.ReadFile(c.Users[0].Home + "/stderr")
		for _, want := range []string{"cannot save the container in /tmp/missing", "/tmp/sent.sqsh is in /tmp, which is private to this job"} {
			if !strings.Contains(string(stderr), want) {
				t.Errorf("standard error lacks %q", want)
			}
		}
	})
}
