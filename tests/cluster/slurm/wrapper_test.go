package slurm_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

// An apptainerSite is four nodes on which a user runs an unchanged script with an MPI application.
type apptainerSite struct {
	*cluster
	lmod  string
	ref   string
	ranks []string // the application's output
	jobs  int
}

func newApptainerSite(t *testing.T, o slurm.Options) *apptainerSite {
	apptainer, lmod := tools.Dir(t, "apptainer"), tools.Dir(t, "lmod")
	if err := os.Chmod("/dev/fuse", 0o666); err != nil { // as on real nodes
		t.Fatal(err)
	}
	o.Nodes = 4
	s := &apptainerSite{cluster: newCluster(t, o), lmod: lmod}
	s.must(os.Mkdir(s.Dir+"/modules", 0o755))
	s.must(os.WriteFile(s.Dir+"/modules/singularity", []byte("#%Module\nprepend-path PATH "+apptainer+"/bin\n"), 0o644))
	data := make([]byte, 8<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	program, err := os.ReadFile("/usr/bin/cat") // its libraries are the shell's
	s.must(err)
	cat := images.File("usr/bin/cat", string(program)).With(0o755, 0, 0)
	s.ref = s.pushRing("mpich", cat, images.File("data", string(data)))
	for i := range 8 {
		s.ranks = append(s.ranks, fmt.Sprintf("rank %d/8 got %d", i, (i+7)%8+1))
	}
	return s
}

// socket is a command that names the agents' socket, which real nodes have at the default path.
func (s *apptainerSite) socket() string {
	return "export MUSTER_AGENT_SOCKET=" + s.Dir + "/here/agent.sock"
}

// job runs a step with an empty user's cache on each node, and returns the bytes that the registry has sent.
func (s *apptainerSite) job(step string, want ...string) int64 {
	s.t.Helper()
	s.jobs++
	s.Origin.ResetLog()
	s.same(s.script("#SBATCH -N4 --ntasks-per-node=2", "echo $SLURM_JOB_ID >job-id", s.socket(),
		fmt.Sprintf(`export MUSTER_STORE_DIR=%s/here/containers/%d; eval "$(%s activate)"`, s.Dir, s.jobs, binary),
		fmt.Sprintf("export XDG_CACHE_HOME=$HOME/cache-%d", s.jobs), // or the job would find the index of the one before
		"export APPTAINER_NOHTTPS=1 MUSTER_APPTAINER=verbose "+labMPI,
		"export APPTAINER_CACHEDIR=/proc/none APPTAINER_TMPDIR=/proc/none", // so that Apptainer cannot convert the image itself
		"export MPIR_CVAR_CH4_CMA_ENABLE=0",                                // without setuid, Apptainer gives each rank its own user namespace
		"export SLURM_KILL_BAD_EXIT=1",                                     // or the other ranks wait forever for one that failed to start
		"source "+s.lmod+"/lmod/lmod/init/bash; module use "+s.Dir+"/modules; module purge; module load singularity",
		step), want...)
	return s.Origin.Bytes(registry.Match{Kind: registry.Blob})
}

// pull writes app.sif, and returns the size of one copy of the image.
func (s *apptainerSite) pull() int64 {
	return s.job("MUSTER_RUN_SHARE=false singularity pull app.sif docker://"+s.ref+"; echo pulled", "pulled")
}

// lastReports returns the login node's reports of the last job.
func (s *apptainerSite) lastReports() (all []report.Report) {
	s.t.Helper()
	s.must(json.Unmarshal([]byte(s.ok("sh", "-c", s.socket()+"; "+binary+` report --json $(cat job-id) | tr -d '\n'`)[0]), &all))
	return all
}

// reportsOneCopy checks the login node's report of the last job: one stage on all nodes, which read their source once.
func (s *apptainerSite) reportsOneCopy() {
	s.t.Helper()
	all := s.lastReports()
	if len(all) != 1 || all[0].Nodes != 4 || all[0].Ready != 4 {
		s.t.Fatalf("the report is %+v", all)
	}
	copies := float64(all[0].Bytes.Origin) / float64(all[0].Size)
	s.t.Logf("%s: %.3f copies reported", all[0].Image, copies)
	least := all[0].Size / 2 // a job may end before it has the whole image
	if all[0].Image == s.Users[0].Home+"/app.sif" {
		least = 8 << 20 // /data; what no task reads need not move
	}
	if all[0].Bytes.Origin < least || copies > 1.1 {
		s.t.Errorf("%s: %.3f copies reported", all[0].Image, copies)
	}
}

// reportsPull checks that a batch script's pull from a slow registry counts on all four nodes.
func (s *apptainerSite) reportsPull() {
	ref := s.pushWith("pulled", nil, "/bin/cat", "/usr/bin/cksum")
	s.Origin.Inject(registry.Match{Kind: registry.Manifest}, 1, registry.Delay(3*time.Second))
	s.job("MUSTER_ORIGIN_PLAIN_HTTP='*' "+binary+" pull "+ref+" slow.sif >&2; echo pulled", "pulled")
	all := s.lastReports()
	if len(all) != 1 || all[0].Waiting < 4*3 || len(all[0].Delays) != 1 || all[0].Delays[0].Phase != "pull" {
		s.t.Errorf("the report of a pull is %+v", all)
	}

	// The wrapper copies a cached SIF to a slow disk.
	cached := "APPTAINER_CACHEDIR=$PWD/pulled %s singularity pull -F slow.sif docker://" + ref + " >&2; echo pulled"
	s.job(fmt.Sprintf(cached, ""), "pulled")
	s.job(fmt.Sprintf(cached, "strace -f -o /dev/null -e trace=copy_file_range -e inject=copy_file_range:delay_enter=3000000:when=1"), "pulled")
	all = s.lastReports()
	if len(all) != 1 || all[0].Waiting < 4*3 || !slices.ContainsFunc(all[0].Delays, func(d report.Delay) bool { return d.Phase == "copy" }) {
		s.t.Errorf("the report of a cached pull is %+v", all)
	}
}

func (s *apptainerSite) oneCopy(what string, got, size int64) {
	s.t.Helper()
	s.t.Logf("%s: %.3f copies", what, float64(got)/float64(size))
	if got < size || float64(got) > 1.1*float64(size) {
		s.t.Errorf("%s: %d bytes, and one copy has %d", what, got, size)
	}
}

// runSIF runs the application from app.sif, after each task has read the image's data.
func (s *apptainerSite) runSIF() {
	s.t.Helper()
	s.job(`srun --mpi=pmi2 singularity exec app.sif sh -c '/usr/bin/cat /data >/dev/null; exec /ring'`, s.ranks...)
	s.reportsOneCopy()
}

func TestApptainerJobWithoutInstallation(t *testing.T) {
	s := newApptainerSite(t, slurm.Options{Bare: true})
	s.reportsPull()
	size := s.pull()
	for _, step := range []string{
		"srun --mpi=pmi2 singularity exec docker://" + s.ref,
		tools.Dir(t, "mpich") + "/bin/mpirun -iface eth0 singularity exec docker://" + s.ref,
		"srun --mpi=pmi2 " + binary + " run " + s.ref,
	} {
		s.oneCopy(step, s.job(step+" /ring", s.ranks...), size)
		s.reportsOneCopy()
	}
	s.job(`srun --ntasks-per-node=1 -n4 sh -c 'singularity pull $SLURM_PROCID.sif docker://`+s.ref+`' 2>&1 | grep -c 'each task that pulls'`, "1")
	s.job(`srun --ntasks-per-node=1 -n4 singularity pull oras://`+s.ref+` 2>&1 | grep -c 'each task may download'`, "1")
	halves := `export MUSTER_ORIGIN_PLAIN_HTTP='*'; for nodes in '-N2 -n2 --relative=2' '%s'; do srun --ntasks-per-node=1 $nodes ` + binary + ` run ` + s.ref +
		` /bin/sh -c true; done 2>&1 | grep -c 'each step on other nodes' || :`
	s.job(fmt.Sprintf(halves, "-N2 -n2"), "1")
	s.job(fmt.Sprintf(halves, "-N4 -n4"), "0")
	mount := `srun --ntasks-per-node=1 -n4 sh -c 'D=$MUSTER_STORE_DIR.tree; export MUSTER_ORIGIN_PLAIN_HTTP="*"; ` +
		binary + " mount " + s.ref + " $D >&2; wc -c <$D/data; " + binary + " umount $D'"
	s.oneCopy("muster mount", s.job(mount, slices.Repeat([]string{"8388608"}, 4)...), size)
	s.runSIF()
	// The second container is shared too.
	s.job(`srun --ntasks-per-node=1 -n4 sh -c 'for i in 1 2; do MUSTER_APPTAINER=verbose singularity exec app.sif sh -c "echo \$APPTAINER_NAME"; done 2>&1 | grep -Ec "^app.sif$|is mounted"'`,
		"4", "4", "4", "4")

	// With Apptainer's cache, the first job leaves a SIF there for later ones.
	cached := "APPTAINER_CACHEDIR=$PWD/sifs srun --mpi=pmi2 singularity exec docker://" + s.ref
	await := "(until test -e sifs/cache/oci-tmp/* || ((SECONDS > 120)); do sleep 0.2; done; echo) | "
	s.oneCopy("a job that fills the cache", s.job(await+cached+" sh -c 'read line; exec /ring'", s.ranks...), size)
	if sent := s.job(cached+" /ring", s.ranks...); sent > 0 {
		t.Errorf("the registry sent %d bytes of a cached image", sent)
	}

	// Without a common secret, the nodes cannot talk to each other. Nor do they find each other's indexes here.
	alone := `srun sh -c 'XDG_CONFIG_HOME=$MUSTER_STORE_DIR.config XDG_CACHE_HOME=$MUSTER_STORE_DIR.cache exec singularity exec docker://` + s.ref + ` /bin/sh -c "echo ran"'`
	if sent := s.job(alone, slices.Repeat([]string{"ran"}, 8)...); sent < 4*size {
		t.Errorf("the registry sent %d bytes, and one copy has %d", sent, size)
	}

	// The cached SIF is shared in an outage too.
	s.must(s.Origin.Down())
	s.job(`APPTAINER_CACHEDIR=$PWD/sifs MUSTER_PULL=missing srun --ntasks-per-node=1 -n4 `+
		`sh -c 'singularity exec docker://`+s.ref+` sh -c : 2>&1 | grep -c "oci-tmp/.* is mounted"'`, "1", "1", "1", "1")
}

func TestSharedSIFIsTouchedAndReplaced(t *testing.T) {
	s := newApptainerSite(t, slurm.Options{Bare: true})
	s.pull()
	other := s.pushRing("mpich", images.File("second", ""))
	s.job("singularity pull new.sif docker://"+other+`; mkfifo up0 up1 go0 go1
		singularity exec app.sif /usr/bin/cat /data >want
		srun -N2 -n2 --ntasks-per-node=1 sh -c 'i=$SLURM_PROCID
			singularity exec app.sif sh -c "echo >up$i; read go <go$i; /usr/bin/cat /data >got$i" 2>said$i &
			read go <up$i; touch started$i; until test ! -e new.sif; do sleep 0.1; done
			singularity exec app.sif sh -c "test -e /second && echo replaced"
			echo >go$i; wait; cmp want got$i && grep -o "is mounted" said$i' &
		until test -e started0 -a -e started1; do sleep 0.1; done
		touch app.sif; mv new.sif app.sif; wait`, "is mounted", "is mounted", "replaced", "replaced")
}

func TestApptainerJobWithAgents(t *testing.T) {
	s := newApptainerSite(t, slurm.Options{})
	size := s.pull()
	s.must(os.RemoveAll(s.Users[0].Home + "/.local/state/muster/jobs")) // that pull has bypassed the agents
	s.reportsPull()
	s.oneCopy("the first job", s.job("srun --mpi=pmi2 singularity exec docker://"+s.ref+" /ring", s.ranks...), size)
	s.reportsOneCopy()
	for _, later := range []struct {
		step string
		want []string
	}{
		{"srun --mpi=pmi2 " + binary + " run " + s.ref + " /ring", s.ranks},
		{"singularity exec docker://" + s.ref + " sh -c 'echo alone'", []string{"alone"}},
	} {
		if sent := s.job(later.step, later.want...); sent > size/100 {
			t.Errorf("%s: the registry sent %d bytes again", later.step, sent)
		}
	}
	s.runSIF()
	if records, _ := filepath.Glob(s.Users[0].Home + "/.local/state/muster/jobs/*/*.json"); len(records) > 0 {
		t.Error("a job shared its pull without the agents")
	}
	for _, h := range s.Nodes {
		var text string
		err := s.Await(t.Context(), bound, "end of the leases", func() bool {
			var status control.Status
			text, _ = s.Muster(h, "status", "--json")
			return json.Unmarshal([]byte(text), &status) == nil && len(status.Jobs) == 0
		})
		if err != nil {
			t.Fatalf("%s: %v: %s", h.Name, err, text)
		}
	}
}
