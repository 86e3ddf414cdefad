package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
)

// sharedHomes, if set, is where tempDir makes home and working directories. Only a test that is not parallel may set it.
var sharedHomes string

// mooseFS runs the servers and the clients of two nodes, in a network of their own, until its input ends. MooseFS refuses 127.0.0.1.
const mooseFS = `
	ip link set lo up; ip address add 192.0.2.1/32 dev lo
	mkdir master chunkserver chunks node1 node2
	printf 'MFSM NEW' >master/metadata.mfs; echo '* / rw,alldirs,admin,maproot=0:0' >exports; echo $PWD/chunks >disks
	printf '%s\n' WORKING_USER=root WORKING_GROUP=root NICE_LEVEL=0 DISABLE_OOM_KILLER=0 | tee master.cfg >chunkserver.cfg
	printf '%s\n' DATA_PATH=$PWD/master EXPORTS_FILENAME=$PWD/exports >>master.cfg
	printf '%s\n' DATA_PATH=$PWD/chunkserver HDD_CONF_FILENAME=$PWD/disks MASTER_HOST=192.0.2.1 MASTER_RECONNECTION_DELAY=1 >>chunkserver.cfg
	trap 'set +e; umount -l node1 node2; kill -KILL $(jobs -p); wait' EXIT
	mfsmaster -f -c $PWD/master.cfg &
	mfschunkserver -f -c $PWD/chunkserver.cfg &
	await() { for i in $(seq 300); do if eval "$1"; then return; fi; sleep 0.1; done; return 1; }
	await 'ss -ltn | grep -q :9421'
	for node in node1 node2; do mfsmount -f -H 192.0.2.1 -o mfsnice=0 $PWD/$node & await "mountpoint -q $node"; done
	await 'test $(stat -f -c %a node1) -gt 0'
	mfssetgoal 1 node1; mfssettrashtime 0 node1; mkdir -m 755 node1/home; mfssetquota -L 2G node1/home
	touch ready
	while read -r command; do eval "$command"; done`

// startMooseFS returns the directory of the clients' mounts, and a function that runs a command as the file system's administrator.
func startMooseFS(t *testing.T) (dir string, administer func(string)) {
	dir = tempDir(t, 0)
	cmd, log := exec.Command("unshare", "--net", "bash", "-ec", mooseFS), new(locked)
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, log, log
	commands, err := cmd.StdinPipe()
	noError(t, err)
	noError(t, cmd.Start())
	t.Cleanup(func() {
		_ = commands.Close()
		if err := cmd.Wait(); err != nil {
			t.Errorf("MooseFS: %v\n%s", err, log)
		}
	})
	awaitReady := func() { eventually(t, "MooseFS is ready", func() bool { return os.Remove(dir+"/ready") == nil }) }
	awaitReady()
	return dir, func(command string) {
		fmt.Fprintln(commands, command, "; touch ready")
		awaitReady()
	}
}

func TestHomeOnMooseFS(t *testing.T) {
	if !long {
		t.Skip("minutes: make e2e-long runs it")
	}
	j := newJobImage(t)
	dir, administer := startMooseFS(t)
	sharedHomes = dir + "/node1/home"
	t.Cleanup(func() { sharedHomes = "" })
	// onNode gives a script the client mount and the local cache of a node.
	onNode := func(s cacheSite, node int) string {
		mount := strings.Replace(s.dir, "/node1/", fmt.Sprint("/node", node, "/"), 1)
		return fmt.Sprintf("export APPTAINER_CACHEDIR=%s/.apptainer MUSTER_STORE_DIR=%s%d; ", mount, s.store, node)
	}

	t.Run("two nodes", func(t *testing.T) {
		s := newCacheSite(t, j.bare)
		if n := j.copies(s, onNode(s, 1)+readTenth("1")+" & "+onNode(s, 2)+readTenth("2")+"; wait $!", "read\n.*read\n"); n > 1.05 {
			t.Errorf("%.3f copies", n)
		}
		j.copies(s, onNode(s, 2)+readTenth("3"), "is cached as.*read")
	})
	t.Run("quota", func(t *testing.T) {
		s := newCacheSite(t, j.bare)
		administer("mfssetquota -L 60M " + s.dir) // for the layers, but not for the SIF too
		j.copies(s, onNode(s, 1)+readTenth("1"), "is mounted on.*read")
		for _, node := range []int{2, 1, 2} {
			j.copies(s, onNode(s, node)+readTenth("1")+"; for i in $(seq 20); do head -c 4M /dev/zero >~/result; sleep 0.1; done", "is mounted on.*read")
		}
		j.copies(s, "cat "+s.store+`?/mount.log | tee log; grep -c "Apptainer's cache" log; "$MUSTER" cache list`, "reached a quota.*\n1\n.*reached a quota")
		administer("mfssetquota -L 200M " + s.dir)
		j.copies(s, "apptainer cache clean -f; "+readTenth("1"), "is mounted on.*read")
		j.copies(s, onNode(s, 2)+readTenth("1"), "is cached as.*read")
	})
	for name, test := range map[string]func(*testing.T){
		"FillsApptainersCache": TestWrapperFillsApptainersCache, "CleanedDuringConversion": TestCacheIsCleanedDuringConversion,
		"CleanedOnlyIfConfirmed": TestCacheIsCleanedOnlyIfConfirmed, "ConversionIsOptional": TestConversionIsOptional,
		"SharedDirsOfRun":        TestSharedDirsOfRun,
		"SharedDirsOfTheWrapper": TestSharedDirsOfTheWrapper,
	} {
		t.Run(name, test)
	}
}
