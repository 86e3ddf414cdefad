package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
)

func TestMPIRing(t *testing.T) {
	ref := toolbox(t, "mpi", images.RunConfig{})
	other := toolbox(t, "mpi-other", images.RunConfig{Env: []string{"OTHER=1"}})
	rounds := 2
	if long {
		rounds = 50
	}
	for _, mpi := range []string{"mpich", "openmpi"} {
		for _, user := range []uint32{0, somebody} {
			t.Run(fmt.Sprintf("%s/%d", mpi, user), func(t *testing.T) {
				h := newHost(t, user)
				prefix, ring := h.useTool(mpi), h.dir+"/ring"
				out, err := exec.CommandContext(t.Context(), "cc", "-no-pie", "-o", ring, "testdata/ring.c",
					"-I"+prefix+"/include", "-L"+prefix+"/lib", "-Wl,-rpath,"+prefix+"/lib", "-lmpi").CombinedOutput()
				if err != nil || os.Chmod(ring, 0o755) != nil {
					t.Fatalf("building ring.c: %v: %s", err, out)
				}
				h.env = append(h.env, "TMPDIR="+h.newDir(), "MPIEXEC_TIMEOUT=120")
				var flags []string
				if mpi == "openmpi" {
					flags = []string{"--allow-run-as-root", "--oversubscribe"}
				}
				rank := func(image string) []string {
					return []string{binary, "run", "-b", prefix, "-b", ring + ":/ring", image, "/ring"}
				}
				launches := slices.Repeat([][]string{append([]string{"-n", "2"}, rank(ref)...)}, rounds)
				// Two images, one of them behind a wrapper script.
				launches = append(launches, slices.Concat([]string{"-n", "1"}, rank(ref),
					[]string{":", "-n", "1", "sh", "-c", `"$@"; exit`, "sh"}, rank(other)))
				for _, args := range launches {
					r := h.program("mpiexec", append(flags, args...)...)
					r.stdout = strings.Join(slices.Sorted(strings.Lines(r.stdout)), "")
					if r.expect(t, "rank 0/2 got 2\nrank 1/2 got 1\n"); t.Failed() {
						break
					}
				}
			})
		}
	}
}

// startRank starts a rank that exits with 7 on SIGUSR1. It returns the rank's PID namespace, user namespace and image mount.
func (h *host) startRank(n int, ref string) (*running, []string) {
	h.t.Helper()
	h.env = []string{fmt.Sprint("PMI_RANK=", n), "PMI_SIZE=4"}
	r := h.start("run", "-e", "TMPDIR", ref, "sh", "-ec", `test ! -e /tmp/mine; : >/tmp/mine; trap 'id >/dev/null; exit 7' USR1
		echo $(readlink /proc/self/ns/pid /proc/self/ns/user; grep -om1 'muster-root-[0-9]*' /proc/mounts) rank $PMI_RANK
		while :; do sleep 0.05; done`)
	eventually(h.t, "the rank starts", func() bool { return strings.HasSuffix(r.out.String(), fmt.Sprintln("rank", n)) })
	return r, strings.Fields(r.out.String())[:3]
}

func TestRanksShareAndLeave(t *testing.T) {
	ref := toolbox(t, "ranks", images.RunConfig{})
	other := toolbox(t, "ranks-other", images.RunConfig{Env: []string{"OTHER=1"}})
	for _, user := range []uint32{0, somebody} {
		h := newHost(t, user)
		stop := func(r *running, signal syscall.Signal, want int) {
			t.Helper()
			if err := r.Process.Signal(signal); err != nil || r.end(t) != want || r.ProcessState.Exited() != (want < 128) {
				t.Errorf("after %v: %v, %v; %s", signal, err, r.ProcessState, r.err.String())
			}
		}
		first, a := h.startRank(0, ref)
		second, b := h.startRank(1, ref)
		third, c := h.startRank(2, other)
		if !slices.Equal(a, b) || !slices.Equal(a[:2], c[:2]) || a[2] == c[2] {
			t.Errorf("ranks of one image have %q and %q, of another %q", a, b, c)
		}
		stop(first, syscall.SIGKILL, 128+9) // it started the server, which the second still needs
		stop(second, syscall.SIGUSR1, 7)
		late, d := h.startRank(3, ref)
		if !slices.Equal(c[:2], d[:2]) {
			t.Errorf("after the first server has exited, a rank has %q, want %q", d, c)
		}
		stop(late, syscall.SIGTERM, 128+15)
		stop(third, syscall.SIGKILL, 128+9)
		h.clean("ranks")

		h.muster("run", ref+"-missing", "id").expectFailure(t, 125, "-missing")
		h.muster("run", ref, "missing").expectFailure(t, 127, "missing")
		h.muster("run", ref, "--bind", "/mnt").expectFailure(t, 127, "put flags before the image")
		h.program("sh", "-c", `ulimit -Sn 500; exec "$@"`, "sh", binary, "run", ref, "sh", "-c", "ulimit -n").expect(t, "500\n")
		if _, s := h.reported(ref, "id"); len(s.Layers) != 1 {
			t.Errorf("the report of a rank: %+v", s)
		}
		h.muster("run", "--pid", ref, "id").expectFailure(t, 125, "MPI", "--no-rank")
		h.muster("run", "--pid", "--no-rank", ref, "sh", "-c", "echo $PPID ${PMI_RANK-none}").expect(t, "1 none\n")
	}
}

// As in a task farm, whose first tasks are still running.
func TestLaterRankGetsTheCurrentVersion(t *testing.T) {
	t.Parallel()
	h := newHost(t, 0)
	const script = `cd $2; $0 mount -q $1 m >&2; cp -a m box; $0 umount m; mkfifo up go
		update() { echo $1 >box/version; mksquashfs box new -quiet -no-progress; mv new box.sqsh; }
		show() { $0 run -q $1 sh -c 'read v </version; echo $v'; }
		export PMI_RANK=0; exec 3<>go; update 1
		for image in ./box ./box.sqsh; do $0 run -q $image sh -c 'echo; read x' <go >up & read x <up; done
		update 2; show ./box.sqsh
		sleep 5; show ./box
		printf '\n\n' >&3; wait`
	h.program("sh", "-ec", script, binary, toolbox(t, "ranks", images.RunConfig{}), h.newDir()).expect(t, "2\n2\n")
}
