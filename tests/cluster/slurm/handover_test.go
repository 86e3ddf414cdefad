package slurm_test

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/internal/failures"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
)

// TestUpgradeWithoutCredentials replaces an agent that hands over no credentials, as those up to 23c6fa9 did, under a job
// whose private image is incomplete.
func TestUpgradeWithoutCredentials(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1, Set: map[string]string{"origin.plain-http": `["*"]`}})
	h, home, r := c.Nodes[0], c.Users[0].Home, failures.NewRegistry(t, c.Lab)
	more := []images.Entry{images.File("padding", strings.Repeat("x", 64<<20)), images.File("last", "fetched\n"), images.File("more", strings.Repeat("y", 16<<20))}
	ref := r.Ref(c.pushWith("private", more, "/bin/dash"))
	c.index("private")
	r.Protect("ada")
	r.SetRate(1 << 20)
	c.ok("sh", "-c", fmt.Sprintf(`mkdir .docker; echo '{"auths":{%q:{"auth":%q}}}' >.docker/config.json`,
		r.Addr, base64.StdEncoding.EncodeToString([]byte("ada:secret"))))
	id, out := c.batch("#SBATCH --image="+ref, "mkfifo go; srun -u sh -c '"+which+"; read _ <go; read w </last; echo $w'")
	c.prints(out, "h1 private")
	h.Kill()
	c.root(h, fmt.Sprintf(`rm $(grep -rls %s /dev/shm/muster-credentials-$(printf %%s %s/agent.sock | sha256sum | cut -c-16)-* %[2]s/credentials)`, r.Addr, h.Dir))
	c.root(c.Ctl, "echo >"+home+"/go")
	r.SetRate(0)
	c.start(h)
	c.same(c.finished(id, out), "h1 private", "fetched")
	c.clean()
}
