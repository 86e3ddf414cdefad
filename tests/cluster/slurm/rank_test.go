package slurm_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// TestRunAsRank starts muster run as the tasks of a plain job step.
func TestRunAsRank(t *testing.T) {
	long(t)
	if st, err := os.Stat("/dev/fuse"); err != nil || st.Mode()&0o006 != 0o006 {
		t.Skip("ordinary users cannot open /dev/fuse")
	}
	prefixes := map[string]string{"pmi2": tools.Dir(t, "mpich"), "pmix": tools.Dir(t, "openmpi")}
	c := newCluster(t, slurm.Options{Nodes: 1})
	var libc []string
	for _, name := range strings.Fields("m.so.6 dl.so.2 rt.so.1 pthread.so.0 util.so.1 resolv.so.2") {
		found, _ := filepath.Glob("/lib/*-linux-gnu/lib" + name)
		libc = append(libc, found...)
	}
	ref, home := c.pushWith("libc", nil, libc...), c.Users[0].Home
	registry, _, _ := strings.Cut(ref, "/")
	for protocol, prefix := range prefixes {
		ring := filepath.Join(home, protocol)
		out, err := exec.CommandContext(t.Context(), "cc", "-no-pie", "-o", ring, "../../e2e/testdata/ring.c",
			"-I"+prefix+"/include", "-L"+prefix+"/lib", "-Wl,-rpath,"+prefix+"/lib", "-lmpi").CombinedOutput()
		if err != nil || os.Chmod(ring, 0o755) != nil {
			t.Fatalf("building ring.c: %v: %s", err, out)
		}
		c.same(c.ok("srun", "--mpi="+protocol, "-n2", binary, "--store-dir", home+"/store", "--origin-plain-http", registry,
			"run", "--entry", "-b", prefix, "-b", ring+":/ring", ref, "/ring"), "rank 0/2 got 2", "rank 1/2 got 1")
	}
}

// TestJobMountHasRuntimeFiles checks that an agent's mount carries the image's ENV for other runtimes.
func TestJobMountHasRuntimeFiles(t *testing.T) {
	long(t)
	c := newCluster(t, slurm.Options{Nodes: 1})
	c.same(c.ok("srun", "--image="+c.pushWith("cat", nil, "/bin/cat"), "/bin/cat", "/ch/environment"), images.PathEnv)
}
