package slurm_test

import (
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestQuickStartWithoutRouteOut sets up a head node whose default route is on a second network, and compute nodes that
// cannot reach the registry. --seeds is the only addition to the quick start.
func TestQuickStartWithoutRouteOut(t *testing.T) {
	a := newAdmin(t, slurm.Options{})
	h1, ada := a.Nodes[0], a.Users[0]
	a.sh("ip link add campus type bridge; ip addr add 198.51.100.10/24 dev campus; ip link set campus up; ip route add default via 198.51.100.1", a.Ctl)
	a.sh("ip route add unreachable "+lab.OriginIP, a.Nodes...)
	a.makeInstall()
	if out := a.sh(a.node+" --dry-run", h1); !strings.Contains(out, "--seeds NODES") {
		t.Error("setup does not notice that the node has no route out")
	}
	seeds := " --seeds " + a.Ctl.Name
	a.reconfigure(a.controller + seeds)
	a.sh(a.node+seeds, a.Nodes...)

	// Returns the image, once two jobs have run in it and read all of it. The first must pull it once, the second not at all.
	twoJobs := func(name string) string {
		t.Helper()
		const size = 8 << 20
		data := make([]byte, size)
		_, _ = rand.NewChaCha8([32]byte{name[1]}).Read(data)
		ref := a.pushWith(name, []images.Entry{images.File("data", string(data))}, "/bin/dash", "/bin/cat")
		layers := registry.Match{Kind: registry.Blob, Method: "GET"}
		for job, most := range []int64{size + 3<<20, 0} { // besides data, the image has about 2 MB of programs
			a.Origin.ResetLog()
			a.same(a.ok("srun", "-N2", "--image="+ref, "sh", "-c", "cat /data >/dev/null && "+which), "h1 "+name, "h2 "+name)
			a.idle()
			got := a.Origin.Bytes(layers)
			t.Logf("%s image, job %d: %d bytes in %d requests to the registry", name, job+1, got, a.Origin.Count(registry.Match{}))
			if got > most || job == 0 && got < size {
				t.Errorf("%s image, job %d: %d bytes left the registry, want at most %d", name, job+1, got, most)
			}
		}
		return ref
	}
	public := twoJobs("public")
	for _, h := range a.Hosts {
		if out := a.sh("muster doctor "+public, h); !strings.Contains(out, "answers the agent on h0") || !strings.Contains(out, "reached 2 of 2 peers") {
			t.Errorf("doctor on %s has not tried the seed and the peers", h.Name)
		}
	}

	pull := fmt.Sprintf(`PATH=$PATH:%s/bin; eval "$(%s activate)"; export MUSTER_ORIGIN_RESOLVE_PATIENCE=1s
		apptainer pull --no-https app.sif docker://%s >&2 && ls app.sif`, tools.Dir(t, "apptainer"), binary, public)
	a.same(a.ok("srun", "sh", "-c", pull), "app.sif")
	unpacked := fmt.Sprintf(`PATH=$PATH:%s/bin; eval "$(%s activate)"; export APPTAINER_CACHEDIR=$HOME/empty
		apptainer -s exec --unsquash --no-https docker://%s sh -c 'echo unpacked'`,
		tools.Dir(t, "apptainer"), binary, public)
	for range 2 { // the second time, the SIF is cached
		a.same(a.ok("srun", "sh", "-c", unpacked), "unpacked")
	}

	for _, command := range []string{unpacked, strings.Replace(unpacked, "--unsquash", "", 1), strings.ReplaceAll(pull, "app.sif", "typo.sif")} {
		r := a.Run(ada, "srun", "sh", "-c", "exec 2>&1; "+strings.Replace(command, public, public+"-typo", 1))
		if r.Code == 0 || !strings.Contains(r.Out, "HTTP 404") || strings.Contains(r.Out, "FATAL") {
			t.Errorf("the seed's answer is not the cause: %+v", r)
		}
	}

	_, err := a.RequireTokens(registry.TokenOptions{User: "ada", Password: "secret"})
	a.must(err)
	login := fmt.Sprintf(`{"auths":{%q:{"auth":%q}}}`, lab.OriginAddr, base64.StdEncoding.EncodeToString([]byte("ada:secret")))
	a.must(os.Mkdir(ada.Home+"/.docker", 0o755))
	a.must(os.WriteFile(ada.Home+"/.docker/config.json", []byte(login), 0o644))
	private := twoJobs("private")
	if r := a.Run(ada, "srun", "sh", "-c", "exec 2>&1; export DOCKER_CONFIG=/nonexistent; "+unpacked); r.Code == 0 || !strings.Contains(r.Out, "HTTP 401") {
		t.Errorf("a cached SIF, whose tag the registry no longer confirms to the seed: %+v", r)
	}
	a.same(a.ok("srun", "sh", "-c", "export DOCKER_CONFIG=/nonexistent MUSTER_PULL=missing; "+unpacked), "unpacked")
	if r := a.Run(a.Users[1], "srun", "-N2", "--image="+private, "sh", "-c", which); r.Code == 0 || strings.Contains(r.Out, "private") {
		t.Errorf("without credentials: %+v", r)
	}
	a.refuses("muster doctor "+private, h1, "fail  registry   the agent on h0")
	a.sh("systemctl stop muster-agent.service", a.Ctl)
	a.refuses("muster doctor", h1, "fail  seeds")
	if r := a.Run(ada, "srun", "sh", "-c", "rm app.sif; "+pull); r.Code == 0 {
		t.Errorf("a pull has written a version that nobody could confirm: %+v", r)
	}
}
