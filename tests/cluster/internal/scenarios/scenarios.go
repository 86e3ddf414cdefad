// Package scenarios has the batch jobs that must give the same results under Slurm and Flux. Each scheduler's tests run the
// whole list: on real Slurm, on recordings of Flux, and on real Flux if it is on PATH.
package scenarios

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/images"
)

// A Site is a cluster on which muster is set up. Its nodes are h1 and h2.
type Site struct {
	IsFlux  bool
	OneNode bool   // every job and step runs on one node, however many it asks for
	Muster  string // the command on a node
	// Push uploads an OCI layout, and returns the image's reference.
	Push func(name, layout string) (string, error)
	// Shell runs a script as a user, in that user's home directory, and returns its output.
	Shell func(script string) (string, error)
	// IsIdle reports whether all jobs have ended.
	IsIdle func() bool
	// CheckClean fails a test if the jobs have left anything on a node.
	CheckClean func(*testing.T)
}

var toFlux = strings.NewReplacer(
	"srun", "flux run", "sbatch", "flux --parent batch", "--image=", "-o muster.image=", "--image-", "-o muster.",
	"-wh", "--requires=host:h", "$SLURM_JOB_ID", "$FLUX_ENCLOSING_ID",
)

const (
	timeout = 5 * time.Minute
	// submission takes the job's variables, its script and its options. Its last line of output is the job's directory.
	submission = `set -e; export %s; cd $(mktemp -d -p $PWD XXXXXX.d)
mkdir -p model run/model; echo job >model/w; echo step >run/model/w
printf '#!/bin/sh\ncat /which 2>/dev/null || echo host\n' >where; chmod +x where
cat >script <<'END'
#!/bin/sh
set -e; exec >>out 2>>err; trap '[ $? = 0 ] || echo the script has failed' EXIT
%s
END
sbatch %s ./script; pwd`
)

// Run runs each scenario as a subtest.
func (s Site) Run(t *testing.T) {
	variables := fmt.Sprintf("MUSTER='%s' ONE=%s TWO=%s MOVING=%s",
		s.Muster, s.push(t, "one", "one"), s.push(t, "two", "two"), s.push(t, "moving", "old"))
	for _, c := range list {
		if c.needsTwoNodes && s.OneNode {
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			dir := s.submit(t, fmt.Sprintf(submission, variables, c.script, c.options))
			s.awaitJobs(t, dir)
			out, _ := os.ReadFile(dir + "/out")
			got := strings.Join(slices.Compact(strings.Split(strings.TrimSpace(string(out)), "\n")), ",")
			if got != c.want {
				stderr, _ := os.ReadFile(dir + "/err")
				t.Errorf("got  %s\nwant %s\n%s", got, c.want, stderr)
			}
			s.CheckClean(t)
		})
	}
}

func (s Site) submit(t *testing.T, script string) (dir string) {
	if s.IsFlux {
		script = toFlux.Replace(script)
	}
	out, err := s.Shell(script)
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	words := strings.Fields(out)
	return words[len(words)-1]
}

// awaitJobs waits for the end of all jobs. If one creates the file "move", it moves the tag of $MOVING and removes the file.
func (s Site) awaitJobs(t *testing.T, dir string) {
	request := filepath.Join(dir, "move")
	for began := time.Now(); !s.IsIdle(); time.Sleep(250 * time.Millisecond) {
		if time.Since(began) > timeout {
			t.Fatalf("the jobs have not ended within %v", timeout)
		}
		if _, err := os.Stat(request); err == nil {
			s.push(t, "moving", "new")
			must(t, os.Remove(request))
		}
	}
}

func (s Site) push(t *testing.T, name, which string) string {
	entries, err := images.Programs("/bin/sh", "/bin/cat", "/usr/bin/stat")
	must(t, err)
	layout, layer := t.TempDir(), images.Layer(append(entries, images.File("which", which+"\n"))...)
	must(t, images.WriteImage(layout, images.Image{Config: images.RunConfig{Env: []string{images.PathEnv}}, Layers: []images.Blob{layer}}))
	ref, err := s.Push("scenario-"+name, layout)
	must(t, err)
	return ref
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
