package slurm_test

import (
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/internal/parallelfs"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

const modelSize = 9 << 20

// A modelSite is a job on four nodes with a parallel file system.
type modelSite struct {
	*cluster
	fs     *parallelfs.FS
	job    string
	models int
}

// newModel returns the path of a model that no node has cached, and the digest of its weights.
func (s *modelSite) newModel() (dir, digest string) {
	s.models++
	name, weights := fmt.Sprint("/model", s.models), make([]byte, modelSize)
	_, _ = rand.Read(weights)
	s.must(errors.Join(os.Mkdir(s.fs.Source+name, 0o755), os.WriteFile(s.fs.Source+name+"/weights", weights, 0o644)))
	return s.fs.Path + name, fmt.Sprintf("%x", sha256.Sum256(weights))
}

// inJob runs a script in the job's allocation. A batch job for each would take several times as long.
func (s *modelSite) inJob(lines ...string) []string {
	s.t.Helper()
	return s.ok("bash", "-c", "export SLURM_JOB_ID="+s.job+"\n"+strings.Join(lines, "\n"))
}

// expectOneRead runs a step whose tasks print the digest of a new model in $MODEL, between $BEGIN and $WAIT. Those keep
// timing out of the count: a reader that overtakes the download repeats some of its requests, and a node that leaves early
// sends the others back to the file system.
func (s *modelSite) expectOneRead(tasks int, step string) {
	s.t.Helper()
	dir, digest := s.newModel()
	begin := fmt.Sprint(s.Users[0].Home, "/begin", s.models)
	var read int64
	downloaded := make(chan error, 1)
	go func() {
		err := s.Await(s.t.Context(), bound, "download", func() bool {
			more, _ := s.fs.Take()
			read += more
			return read >= modelSize
		})
		downloaded <- errors.Join(err, os.WriteFile(begin, nil, 0o644))
	}()
	wait := fmt.Sprintf(`: >done%d.$SLURM_PROCID; until set -- done%[1]d.*; test $# = %d; do sleep 0.1; done`, s.models, tasks)
	s.same(s.inJob(fmt.Sprint("export SLURM_NTASKS=", tasks, " SLURM_DISTRIBUTION=cyclic"),
		fmt.Sprintf(`export MODEL=%s WAIT='%s' MUSTER_STORE_DIR=%s/here/tmp/store SLURM_KILL_BAD_EXIT=1`, dir, wait, s.Dir),
		"export BEGIN='until test -e "+begin+"; do sleep 0.1; done'",
		`export READ='eval "$BEGIN"; sha256sum <$MODEL/weights | { read digest _; echo $digest; }; eval "$WAIT"'`,
		fmt.Sprintf(`PATH=%s/bin:$PATH; eval "$(%s activate)"`, tools.Dir(s.t, "apptainer"), binary),
		"export APPTAINER_NOHTTPS=1 APPTAINER_CACHEDIR=/proc/none APPTAINER_TMPDIR=/proc/none",
		step), slices.Repeat([]string{digest}, tasks)...)
	s.must(<-downloaded)
	more, _ := s.fs.Take()
	read += more
	s.t.Logf("%.3f copies: %s", float64(read)/modelSize, step)
	if read > modelSize*105/100 {
		s.t.Errorf("%s\nread %d bytes of a model of %d", step, read, modelSize)
	}
}

// TestSharedDirs does not run in parallel: tasks without agents wait only seconds for each other.
func TestSharedDirs(t *testing.T) {
	fs, err := parallelfs.New(5) // with the controller
	if err := errors.Join(err, os.Chmod("/dev/fuse", 0o666)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(fs.Close)
	s := &modelSite{cluster: newCluster(t, slurm.Options{Nodes: 4, Set: map[string]string{"agent.spare": "0s"}}), fs: fs}
	s.must(fs.Attach(s.Lab))
	ref := s.pushWith("reader", nil, "/bin/dash", "/bin/sleep", "/usr/bin/sha256sum")
	const (
		variable = "export MUSTER_SHARED_DIRS=$MODEL\n"
		python   = `python3 -Sc 'import hashlib, os
os.system(os.environ["BEGIN"])
print(hashlib.sha256(open(os.environ["MODEL"] + "/weights", "rb").read()).hexdigest(), flush=True)
os.system(os.environ["WAIT"])'`
	)
	singularity := "singularity exec --bind $MODEL docker://" + ref + ` sh -c "$READ"`
	socket := "export MUSTER_AGENT_SOCKET=" + s.Dir + "/here/agent.sock\n" // real nodes have it at the default path

	s.ok("salloc", "-N4", "-n8", "--no-shell")
	s.job = s.ok("squeue", "-ho%i")[0]
	s.expectOneRead(4, variable+"srun -N4 "+python)
	s.expectOneRead(4, socket+variable+"srun -N4 "+singularity)
	s.expectOneRead(4, variable+"srun -N4 --image="+ref+` sh -c "$READ"`)
	cached := fmt.Sprint("/model", s.models)
	s.must(os.Chmod(fs.Source+cached+"/weights", 0o444))
	for range 2 { // the second step finds the file verified
		s.same(s.inJob("MUSTER_SHARED_DIRS="+fs.Path+cached+" srun -N1 -n1 sh -c 'cd $MUSTER_SHARED_DIRS; cat weights >/dev/null; stat -c %a weights'"), "444")
	}
	fs.Take() // the changed mode has had the file compared

	// As without an installation: the plug-in does not see the variable, and the commands find no agent.
	s.expectOneRead(4, "srun -N4 env MUSTER_SHARED_DIRS=$MODEL "+singularity)
	s.expectOneRead(8, "srun -N4 "+binary+" host-exec --shared-dirs $MODEL "+python)

	refused, _ := s.newModel()
	s.must(os.WriteFile(fmt.Sprint(fs.Source, "/model", s.models, "/secret"), nil, 0o600))
	s.same(s.inJob("export MUSTER_SHARED_DIRS="+refused+"; for image in none "+ref+"; do",
		`srun -N1 -n1 --image=$image sh -c 'test -r $MUSTER_SHARED_DIRS/weights && exit 7' 2>said`,
		`echo exit $?, warnings $(grep -c "reading the original" said); done`), "exit 7, warnings 1", "exit 7, warnings 1")

	// Each node has its own files behind a link.
	linked, _ := s.newModel()
	s.must(os.MkdirAll(s.Dir+"/here/tmp/scratch", 0o755)) // the file system's server follows the link too
	s.must(os.Symlink(s.Dir+"/here/tmp/scratch", fmt.Sprint(fs.Source, "/model", s.models, "/scratch")))
	s.same(s.inJob("srun -N4 -n4 sh -c 'mkdir "+s.Dir+"/here/tmp/scratch; echo $SLURMD_NODENAME >"+linked+"/scratch/name'",
		"MUSTER_SHARED_DIRS="+linked+" srun -N4 -n4 sh -c 'read name <"+linked+"/scratch/name; test $name = $SLURMD_NODENAME && echo own' 2>said",
		`grep -c 'may have other files there (node h.)$' said`), "own", "own", "own", "own", "3")

	s.ok("scancel", s.job)
	s.clean()
}

func TestSharedDirsOfAHeterogeneousJob(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 2})
	ref, dir := c.shell("image"), c.Users[0].Home+"/model"
	c.ok("mkdir", dir)
	const writes = `if true 2>/dev/null >"$MUSTER_SHARED_DIRS/new"; then echo $0 original; else echo $0 served; fi`
	variable := "MUSTER_SHARED_DIRS=" + dir

	c.same(c.ok("env", variable, "srun", "-N1", "--image="+ref, "sh", "-c", writes, "image", ":", "-N1", "--image=none", "sh", "-c", writes, "host"),
		"host served", "image served")
	c.clean()
}
