package e2e

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

// addPast adds the images numbered [from, to) to a host's cache, each with ten layers and their indexes, and two past jobs for each.
func (h *host) addPast(from, to int) {
	t := h.t.(*testing.T)
	st, err := store.Open(h.store, store.Options{})
	noError(t, err)
	defer st.Close()
	noError(t, os.MkdirAll(h.store+"/state/history", 0o700))
	for i := from; i < to; i++ {
		im := store.Image{Key: store.Key(fmt.Sprint(i)), Reference: fmt.Sprintf("127.0.0.1:1/past%d:1", i)}
		for k := range 10 {
			data := fmt.Append(nil, i, k)
			ref := ztoc.BlobRef{Digest: ztoc.DigestOf(data), Size: int64(len(data))}
			b, err := st.Blob(ref)
			noError(t, err)
			noError(t, errors.Join(b.WriteAt(data, 0), b.Close(), st.PutBytes(store.KindZtoc, ref.Digest.Hex(), data)))
			im.Blobs, im.Files = append(im.Blobs, ref), append(im.Files, store.File{Kind: store.KindZtoc, Key: ref.Digest.Hex()})
		}
		noError(t, st.PutImage(im))
		for uid := range 2 {
			noError(t, os.WriteFile(fmt.Sprintf("%s/state/history/%020d-%d-%.16s.json.gz", h.store, i, uid, im.Key), nil, 0o600))
		}
	}
}

// straceFiles traces the calls that find, list and open files. The number of others, such as futex, depends on timing.
var straceFiles = []string{"-f", "-y", "-e", "trace=%file,getdents64", "-o"}

// callsIn counts the calls in a trace that concern the host's cache or home directory.
func (h *host) callsIn(trace string) (n int) {
	text, _ := os.ReadFile(trace)
	for line := range strings.Lines(string(text)) {
		if strings.Contains(line, h.dir) && !strings.Contains(line, "resumed>") {
			n++
		}
	}
	return n
}

// callsOfAgent counts the calls of an agent and its mounts during an operation.
func (m *monitored) callsOfAgent(t *testing.T, operation func()) int {
	trace, attached := t.TempDir()+"/trace", new(locked)
	strace := exec.Command("strace", append(straceFiles, trace, "-p", fmt.Sprint(m.agent.Process.Pid))...)
	strace.Stderr = attached
	noError(t, strace.Start())
	stop := sync.OnceFunc(func() { _, _ = strace.Process.Signal(os.Interrupt), strace.Wait() })
	defer stop()
	eventually(t, "strace is attached", func() bool { return strings.Contains(attached.String(), "attached") })
	operation()
	stop()
	return m.callsIn(trace)
}

func TestCostDoesNotGrow(t *testing.T) {
	admin := newHost(t, 0)
	admin.must("agent", "init", admin.dir+"/keys", "--hosts", "n[1-2]")
	n, other := startMonitored(t, admin.dir+"/keys", 1), startMonitored(t, admin.dir+"/keys", 2)
	eventually(t, "the agents know each other", func() bool { return n.metric("muster_members") == 2 && other.metric("muster_members") == 2 })
	n.useTool("apptainer")
	n.env = append(n.env, "MUSTER_RUN_SHARE=false", "MUSTER_APPTAINER_CONVERT=false", "APPTAINER_NOHTTPS=1", "MUSTER="+binary,
		"APPTAINER_CACHEDIR="+n.dir+"/apptainer", "APPTAINER_CONFIGDIR="+n.dir+"/apptainer")
	warm, serial := coreutilsImage(t), 0
	programs, err := toolboxLayer()
	noError(t, err)
	wrapped := made(t, "counted", images.Image{Layers: []images.Blob{programs}})
	fresh := func() string {
		serial++
		name := fmt.Sprint("fresh", serial)
		return made(t, name, images.Image{Layers: []images.Blob{images.Layer(images.File("name", name))}})
	}
	stage := func(on *monitored, ref string) {
		on.must("stage", ref, "--job", "j", "--ready", "complete")
		on.must("unstage", "j")
	}
	ofAgent := func(operation func()) func() int { return func() int { return n.callsOfAgent(t, operation) } }
	ofCommand := func(command string) func() int {
		return func() int {
			trace := t.TempDir() + "/trace"
			apptainerUser{n.host}.mustBash(activate + "strace --seccomp-bpf " + strings.Join(straceFiles, " ") + " " + trace + " " + command)
			return n.callsIn(trace)
		}
	}
	operations := []struct {
		name  string
		calls func() int
	}{
		{"a warm start", ofCommand("$MUSTER run --runtime builtin " + warm)},
		{"a start through the wrapper", ofCommand("apptainer exec --userns docker://" + wrapped + " sh -c :")},
		{"a scrape", ofAgent(func() { n.metric("muster_jobs") })},
		{"a health check", ofAgent(func() { n.must("health") })},
		{"a warm stage", ofAgent(func() { stage(n, warm) })},
		{"a cold stage", ofAgent(func() { stage(n, fresh()) })},
		{"a peer's stage", func() int {
			ref := fresh()
			stage(n, ref)
			return n.callsOfAgent(t, func() { stage(other, ref); other.must("status", "--cluster") })
		}},
	}
	n.addPast(0, 5)
	few := map[string]int{}
	for _, o := range operations {
		o.calls()
		few[o.name] = o.calls()
	}
	n.addPast(5, 500)
	for _, o := range operations {
		many, limit := o.calls(), few[o.name]*12/10
		// The agent's next announcement reads the added layers once, which may fall into the trace. Under strace it hardly advances.
		for pause := time.Second; many > limit && pause < time.Minute; pause *= 2 {
			time.Sleep(pause)
			many = o.calls()
		}
		t.Logf("%s: %d calls with 5 images, %d with 500", o.name, few[o.name], many)
		if many > limit || many == 0 {
			t.Errorf("%s: the limit is %d", o.name, limit)
		}
	}
}

func TestUsersLeaveAQuarterOfTheDisk(t *testing.T) {
	t.Parallel()
	admin := newHost(t, 0)
	disk := admin.dir + "/var-tmp"
	out, err := admin.sh("cd " + admin.dir + ` && truncate -s 160M disk && mkfs.ext4 -q disk && mkdir var-tmp && mount -o loop disk var-tmp &&
		chmod 1777 var-tmp && for i in 0 1 2; do mkdir model$i; head -c 15M /dev/urandom >model$i/weights; done`)
	if err != nil {
		t.Fatal(out, err)
	}
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	for uid := range uint32(4) {
		user := newHost(t, 61000+uid)
		user.store = fmt.Sprint(disk, "/muster-", user.user)
		for i := range 3 {
			model := fmt.Sprint(admin.dir, "/model", i)
			user.must("host-exec", "--shared-dirs", model, "cksum", model+"/weights")
			left(user.dir)
		}
	}
	late := newHost(t, somebody)
	late.store = disk + "/muster-late"
	entries, err := images.Programs("/usr/bin/cksum")
	noError(t, err)
	entries = append(entries, images.File("data", string(bigBody(7, 0))+string(bigBody(7, 1))))
	small := made(t, "late-user", images.Image{Layers: []images.Blob{images.Layer(entries...)}})
	if r := late.must("run", small, "/usr/bin/cksum", "/data"); !strings.Contains(r.stderr, "will not stay cached") {
		t.Errorf("a user for whom no room is left was told: %q", r.stderr)
	}
	left(late.dir)
	if files, _ := admin.sh("find " + late.store + " -size +5M"); strings.TrimSpace(files) != "" {
		t.Errorf("that user's job has left %s", files)
	}
	late.expectUnlinkedLayers()
	out, _ = admin.sh("df --output=pcent " + disk + " | tr -dc 0-9")
	if used, _ := strconv.Atoi(out); used > 75 || used < 50 {
		t.Errorf("the disk is %s %% full", out)
	}
}

// newVarTmp mounts a disk of 200 MiB for users' caches.
func newVarTmp(t *testing.T, admin *host) (disk string) {
	disk = admin.dir + "/var-tmp"
	out, err := admin.sh("cd " + admin.dir + ` && truncate -s 200M disk && mkfs.ext4 -q disk && mkdir var-tmp && mount -o loop disk var-tmp &&
		chmod 1777 var-tmp`)
	if err != nil {
		t.Fatal(out, err)
	}
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	return disk
}

// startAgentOn starts an agent for which disk is /var/tmp, and holds its cache. The tests' own files, which may be there, stay visible.
func startAgentOn(t *testing.T, admin *host, disk string) *monitored {
	admin.must("agent", "init", admin.dir+"/keys", "--hosts", "n1")
	n := newMonitored(t, admin.dir+"/keys", 1, "--store-dir", "/var/tmp/agent", "--log-level", "info")
	n.agent.Path, n.agent.Args = "/usr/bin/unshare", append([]string{"unshare", "--mount", "sh", "-ec", `
		own=$0/${1#/var/tmp/}; mkdir -p $own; mount --bind $1 $own; mount --rbind $0 /var/tmp; shift; exec "$@"`, disk, home}, n.agent.Args...)
	n.start(t)
	return n
}

func TestUsersCachesShrinkOnceOtherFilesFillTheDisk(t *testing.T) {
	t.Parallel()
	admin := newHost(t, 0)
	disk := newVarTmp(t, admin)
	for i := range 3 {
		user := newHost(t, 61000+uint32(i))
		user.store = fmt.Sprint(disk, "/muster-", user.user)
		user.must("index", "create", made(t, fmt.Sprint("idle-cache", i), bigImage(byte(40+i))))
	}
	usedPercent := func() int {
		out, _ := admin.sh("df --output=pcent " + disk + " | tr -dc 0-9")
		used, _ := strconv.Atoi(out)
		return used
	}
	noError(t, os.WriteFile(disk+"/other", make([]byte, 75<<20), 0o600))
	if used := usedPercent(); used < 80 {
		t.Fatalf("the disk is only %d %% full", used)
	}
	n := startAgentOn(t, admin, disk)
	n.must("stage", made(t, "tiny-job", images.Image{Layers: []images.Blob{images.Layer(images.File("name", "tiny"))}}), "--job", "j")
	n.must("unstage", "j")
	eventually(t, "a quarter of the disk is free", func() bool { return usedPercent() <= 75 })
	if layers, _ := admin.sh("find " + disk + " -path '*/blobs/*' -size +20M"); strings.TrimSpace(layers) == "" {
		t.Error("no user's layer has stayed")
	}
}

// The cache is larger than the job's image, but smaller than the margin that the agent would like to leave.
func TestSmallIdleCacheGivesWayOnAFullDisk(t *testing.T) {
	t.Parallel()
	admin := newHost(t, 0)
	disk := newVarTmp(t, admin)
	user := newHost(t, 61000)
	user.store = fmt.Sprint(disk, "/muster-", user.user)
	user.must("index", "create", made(t, "idle-cache0", bigImage(40)))
	n := startAgentOn(t, admin, disk)
	if out, err := admin.sh("fallocate -l $(($(df --output=avail -B1 " + disk + " | tail -1) - 1000000)) " + disk + "/other"); err != nil {
		t.Fatal(out, err)
	}
	data := make([]byte, 16<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	small := made(t, "full-disk-job", images.Image{Layers: []images.Blob{images.Layer(images.File("data", string(data)))}})
	n.must("stage", small, "--job", "j", "--uid", "61009", "--ready", "complete")
	n.must("unstage", "j")
	if layers, _ := admin.sh("find " + user.store + "/blobs -size +20M"); strings.TrimSpace(layers) != "" {
		t.Errorf("the disk was not full, since %s has stayed", layers)
	}
}

func TestUsersIdleCachesGiveWayToAJob(t *testing.T) {
	t.Parallel()
	admin := newHost(t, 0)
	disk := newVarTmp(t, admin)
	var users []*host
	for i := range 5 { // the first pins its image, and the second has a layer open
		user := newHost(t, 61000+uint32(i))
		user.store, user.env = fmt.Sprint(disk, "/muster-", user.user), []string{"MUSTER_STORE_QUOTA=1GB"}
		ref := made(t, fmt.Sprint("idle-cache", i), bigImage(byte(40+i)))
		user.must("index", "create", ref)
		if i == 0 {
			user.must("cache", "pin", ref)
		}
		users = append(users, user)
	}
	layersOf := func(user *host) []string {
		out, _ := admin.sh("find " + user.store + "/blobs -size +20M")
		return strings.Fields(out)
	}
	open, err := os.Open(layersOf(users[1])[0])
	noError(t, err)
	defer open.Close()
	noError(t, unix.Flock(int(open.Fd()), unix.LOCK_SH))

	large := made(t, "idle-cache-job", images.Image{Layers: []images.Blob{bigImage(50).Layers[1], bigImage(51).Layers[1]}})
	n := startAgentOn(t, admin, disk)
	n.must("stage", large, "--job", "j", "--uid", "61009", "--ready", "complete")
	var kept []bool
	for _, user := range users {
		kept = append(kept, len(layersOf(user)) > 0)
	}
	if !kept[0] || !kept[1] || !slices.Contains(kept[2:], false) {
		t.Errorf("pinned, open and three idle caches have kept their layers: %v", kept)
	}
	n.must("unstage", "j")
	n.stop()
	// The disk is short now, so the agent may have trimmed the others since, for the quarter.
	gaveWay := func(user *host) bool {
		return strings.Contains(fmt.Sprint(n.agent.Stderr), fmt.Sprintf(`muster-%d","forJob":true`, user.user))
	}
	if idle := []bool{gaveWay(users[2]), gaveWay(users[3]), gaveWay(users[4])}; !slices.Contains(idle, true) || !slices.Contains(idle, false) {
		t.Errorf("the idle caches were evicted for the job: %v", idle)
	}
}

// expectUnlinkedLayers checks that SIGKILL would leave no layer on a short disk, and that the containers still read their files.
func (h *host) expectUnlinkedLayers() {
	t := h.t.(*testing.T)
	programs, err := toolboxLayer()
	noError(t, err)
	body := bigBody(7, 0)
	ref := made(t, "killed-user", images.Image{Layers: []images.Blob{programs, images.Layer(images.File("payload", string(body)))}})
	rest := string(bigBody(7, 1)) + strings.Repeat("x", ztoc.MaxBlock)
	archive := images.Tar(images.File("payload", string(body)), images.File("rest", rest))
	oneFrame := images.NewLayer(images.MediaLayerZstd, images.ZstdSingle(archive), archive) // the mount reads a blob derived from it
	derived := made(t, "killed-user-zstd", images.Image{Layers: []images.Blob{programs, oneFrame}})
	h.useTool("apptainer")
	h.env = append(h.env, "APPTAINER_NOHTTPS=1", "MUSTER="+binary, "SLURM_JOB_ID=7", "APPTAINER_HOME="+h.dir,
		"APPTAINER_CACHEDIR="+h.dir+"/apptainer", "APPTAINER_CONFIGDIR="+h.dir+"/apptainer")
	noError(t, os.WriteFile(h.dir+"/want", body, 0o644))
	wrapped := "apptainer exec --userns docker://" + ref // the second time, it reads Apptainer's cache
	h.must("pull", ref, h.dir+"/app.sif")
	noError(t, os.Mkdir(h.dir+"/model", 0o755))
	noError(t, os.WriteFile(h.dir+"/model/weights", slices.Concat(body, bigBody(7, 1), bigBody(7, 2)), 0o644)) // more than may stay regardless
	for _, c := range []struct{ start, file, store string }{
		{"$MUSTER run --runtime builtin " + ref, "/payload", h.store},
		{"$MUSTER run --runtime builtin " + derived, "/payload", h.store},
		{wrapped, "/payload", h.store},
		{wrapped, "/payload", h.store},
		{wrapped, "/payload", h.dir + "/with-room"},
		{"$MUSTER run --runtime builtin app.sif", "/payload", h.store},
		{"$MUSTER host-exec --shared-dirs model", h.dir + "/model/weights", h.store},
	} {
		want := strings.Replace(c.file, "/payload", "want", 1)
		apptainerUser{h}.mustBash(activate + "cd " + h.dir + "; export MUSTER_STORE_DIR=" + c.store + `; rm -f got unlinked
			large() { find $MUSTER_STORE_DIR/blobs $MUSTER_STORE_DIR/files/plain -size +5M 2>/dev/null; }
			{
				for i in $(seq 600); do test -s got && break; sleep 0.1; done
				for i in $(seq 300); do test -z "$(large)" && touch unlinked && break; sleep 0.1; done
				$MUSTER cache list --json >list; echo
			} | ` + c.start + ` sh -c 'cat $0 >/dev/null; echo; read go; cat $0' ` + c.file + ` >got
			cat list; test -e unlinked && tail -c +2 got | cmp - ` + want + ` && grep -Eq '"present": *[0-9]{7}' list`)
		left(h.dir)
	}
}

func TestStartRemovesLayersOfOtherKilledJobs(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	j.copies(newCacheSite(t, j.bare), "export SLURM_JOB_ID=7 MUSTER_STORE_QUOTA=1GB; job 1 "+readTenth("1")+`
		until test -e $APPTAINER_CACHEDIR/cache/blob/blobs/sha256/`+j.data.Ref[len("sha256:"):]+`; do job 1 `+readTenth("1")+`; done
		job 1 apptainer exec docker://`+coreutilsImage(t)+` sh -c :; test -z "$(find $HOME/node1/blobs -size +30M)"`, "is mounted on.*is mounted on")
}

func TestConversionIsOptional(t *testing.T) {
	t.Parallel()
	s := newCacheSite(t, coreutilsImage(t))
	for _, variable := range []string{"SLURM_JOB_ID=7", "LSB_JOBID=7", "MUSTER_APPTAINER_CONVERT=false", ""} {
		s.download(activate+variable+" "+readData, "is mounted on")
	}
	s.download(activate+readData, "is cached as")
}

func TestCacheIsCleanedOnlyIfConfirmed(t *testing.T) {
	t.Parallel()
	s := newCacheSite(t, coreutilsImage(t))
	s.download(activate+readData, "is mounted on")
	s.download(activate+`files() { find $APPTAINER_CACHEDIR/cache ! -type d; }; before=$(files); "$MUSTER" cache list
		echo N | apptainer cache clean; test "$(files)" = "$before"
		echo y | apptainer cache clean; test -z "$(files)"`, `/store +[\d.]+ .B +muster cache clean\n.*/.apptainer/cache +[\d.]+ MB +apptainer cache clean\n`)
}

func TestLinkedCacheSparesTheHomeDirectory(t *testing.T) {
	t.Parallel()
	newCacheSite(t, coreutilsImage(t)).download(activate+"unset MUSTER_STORE_DIR APPTAINER_CACHEDIR; mkdir m; ln -s $PWD/m ~/.apptainer\n"+
		"unshare -cm --keep-caps sh -ec 'mount -t tmpfs none m; "+readData+"'", "not mounting.*is cached as.*in the image")
}
