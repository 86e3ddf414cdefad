package slurm_test

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
)

// The cache has room for one image of about 11 MB.
func TestFinishedStepGivesWay(t *testing.T) {
	c := newCluster(t, slurm.Options{Nodes: 1, Set: map[string]string{"store.quota": "18MB"}})
	for _, name := range []string{"first", "second"} {
		c.pushWith(name, []images.Entry{images.File("padding", strings.Repeat("x", 8<<20))}, "/bin/dash")
	}
	step := func(name string) string { return "srun --image=" + c.Ref(name) + " sh -c 'read w </which; echo $w'; " }
	c.same(c.ok("salloc", "-Q", "sh", "-ec", step("first")+step("second")+step("first")), "first", "second", "first")
}
