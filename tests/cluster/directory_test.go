package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/internal/parallelfs"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

const (
	shardSize      = 12 << 20
	smallFiles     = 1200
	smallFileSize  = 20 << 10
	directorySize  = 2*shardSize + smallFiles*smallFileSize
	directoryOwner = 47110
)

// A directorySite is four nodes, and a tree on their parallel file system that only directoryOwner can reach.
type directorySite struct {
	*cluster
	fs     *parallelfs.FS
	source string // where the tree is written
	tree   image  // as the nodes name it
	random io.Reader

	beforeMount func(*lab.Host) // called by each task of runInStep, if set
}

// newDirectorySite makes a tree with shards that are linked as in a Hugging Face snapshot, and many small files.
func newDirectorySite(t *testing.T) *directorySite {
	fs, err := parallelfs.New(4)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(fs.Close)
	const tree = "/home/snapshots/main"
	s := &directorySite{newCluster(t, 4, 0), fs, fs.Source + tree, image{ref: fs.Path + tree, size: directorySize}, rand.NewChaCha8([32]byte{}), nil}
	for i := range smallFiles {
		s.write(fmt.Sprintf("lib/package%d/%d.py", i/100, i), smallFileSize)
	}
	for _, shard := range []string{"1", "2"} {
		s.write("../../blobs/"+shard, shardSize)
		s.must(os.Symlink("../../blobs/"+shard, s.source+"/shard"+shard))
	}
	s.write(".wh.shard1", 0)
	s.must(errors.Join(os.Link(s.source+"/lib/package0/0.py", s.source+"/link.py"), os.Symlink("lib", s.source+"/lib64"),
		os.Chown(fs.Source+"/home", directoryOwner, 0), os.Chmod(fs.Source+"/home", 0o700), fs.Attach(s.Lab)))
	return s
}

func (s *directorySite) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *directorySite) write(name string, size int64) {
	path, data := filepath.Join(s.source, name), make([]byte, size)
	_, _ = io.ReadFull(s.random, data)
	s.must(errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, data, 0o644)))
}

// compare returns an error unless a host's mount has the files of the source.
func (s *directorySite) compare(h *lab.Host, mount string) error {
	if out, err := h.Command("diff", "-r", s.source, mount).CombinedOutput(); err != nil {
		return fmt.Errorf("on %s: %w: %.1000s", h.Name, err, out)
	}
	return nil
}

// expectRead checks the bytes that were read from the file system since the last call, and returns the metadata operations.
func (s *directorySite) expectRead(what string, least, most int64) (operations int64) {
	s.t.Helper()
	bytes, operations := s.fs.Take()
	s.t.Logf("%s read %d bytes, %.3f copies, with %d metadata operations", what, bytes, float64(bytes)/directorySize, operations)
	if bytes < least || bytes > most {
		s.t.Errorf("%s read %d bytes, want %d to %d", what, bytes, least, most)
	}
	return operations
}

func (s *directorySite) expectOneCopyIn(store string) {
	s.t.Helper()
	used, _ := strconv.Atoi(strings.Fields(outputOf(s.t.(*testing.T), exec.Command("du", "-sB1", store)))[0])
	s.t.Logf("%s holds %.3f copies", store, float64(used)/directorySize)
	if used < directorySize || used > directorySize*105/100 {
		s.t.Errorf("%s holds %d bytes of a directory of %d", store, used, directorySize)
	}
}

func TestDirectoryOnFourNodes(t *testing.T) {
	s := newDirectorySite(t)
	s.start(lab.StartOptions{})
	owner := fmt.Sprint(directoryOwner)
	s.stage(s.Hosts[0], 0, s.tree, "--ready", "complete", "--job", "alone", "--uid", owner, "--no-mount")
	alone := s.expectRead("one node", directorySize, directorySize*105/100)
	s.must(errors.Join(s.Hosts[0].Stop(), s.Hosts[0].Wipe()))
	s.start(lab.StartOptions{Alone: true}, s.Hosts[0])

	// Programs read while the download runs.
	var readers errgroup.Group
	for i, h := range s.stage(s.Hosts[0], 0, s.tree, "--hosts", s.Names(), "--job", "first", "--uid", owner).Hosts {
		readers.Go(func() error { return s.compare(s.Hosts[i], h.Mount) })
	}
	s.must(readers.Wait())
	first := s.stageEverywhere("first", directoryOwner, 0, s.tree)
	if four := s.expectRead("four nodes", directorySize, directorySize*105/100); four > alone*11/10 {
		t.Errorf("four nodes made %d metadata operations, and one node %d", four, alone)
	}
	for i, h := range s.Hosts {
		if read := first.Hosts[i].Bytes.Origin; read > directorySize*3/4 {
			t.Errorf("%s read %d bytes by itself", h.Name, read)
		}
		s.expectOneCopyIn(h.Store())
	}

	second := s.stageEverywhere("second", directoryOwner, 0, s.tree)
	s.must(s.compare(s.Hosts[3], second.Hosts[3].Mount))
	s.expectRead("the second job", 0, 0)

	for _, ref := range []string{s.tree.ref, s.tree.ref + "@" + string(first.Digest)} {
		for _, h := range s.stageEverywhere("stranger", directoryOwner+1, control.CodeUnauthorized, image{ref: ref}).Hosts {
			if h.Mount != "" || !strings.Contains(h.Error, "permission denied") {
				t.Errorf("another user got mount %q and error %q on %s", h.Mount, h.Error, h.Host)
			}
		}
	}

	const packs = 8 << 20 // the one that had the small file, and the newest
	s.write("../../blobs/2", shardSize)
	s.write("lib/package5/555.py", smallFileSize)
	later := s.stageEverywhere("later", directoryOwner, 0, s.tree)
	s.must(s.compare(s.Hosts[1], later.Hosts[1].Mount))
	s.expectRead("a job after two changes", shardSize+smallFileSize, shardSize+packs)
}

func (s *directorySite) expectNoCopyIn(store string) {
	s.t.Helper()
	used, _ := strconv.Atoi(strings.Fields(outputOf(s.t.(*testing.T), exec.Command("du", "-sB1", store)))[0])
	if used > directorySize/20 {
		s.t.Errorf("%s holds %d bytes of a directory that the agent has", store, used)
	}
}

// mountAlone runs muster mount outside a job, with a cache of its own.
func (s *directorySite) mountAlone(h *lab.Host) (mount string) {
	s.t.Helper()
	mount = h.Dir + "/alone"
	outputOf(s.t.(*testing.T), h.Command("env", "MUSTER_STORE_DIR="+h.Dir+"/user", "MUSTER_AGENT_SOCKET="+h.Socket(),
		binary, "mount", s.tree.ref, mount))
	return mount
}

func TestPrestagedDirectoryServesItsUsers(t *testing.T) {
	s := newDirectorySite(t)
	h := s.Hosts[0]
	s.start(lab.StartOptions{Alone: true}, h)
	if _, stderr, code, err := h.Muster(t.Context(), "prestage", "--wait", s.tree.ref); err != nil || code != 0 {
		t.Fatalf("exit code %d, %v: %s", code, err, stderr)
	}
	s.expectRead("prestaging", directorySize, directorySize*105/100)
	s.must(s.compare(h, s.stage(h, 0, s.tree, "--uid", fmt.Sprint(directoryOwner)).Hosts[0].Mount))
	s.expectRead("the user's job", 0, 0)
	outputOf(t, h.Command("cmp", s.source+"/shard1", s.mountAlone(h)+"/shard1"))
	s.expectRead("muster mount", 0, 1) // see Session.HoldFile
	s.expectNoCopyIn(h.Dir + "/user")
	s.stage(h, control.CodeUnauthorized, s.tree, "--uid", fmt.Sprint(directoryOwner+1))
}

// mountInStep runs muster mount as the task of a job step on all nodes, and compares the mounts with the source.
func (s *directorySite) mountInStep(step, home string) {
	s.t.Helper()
	s.runInStep(step, home, s.compare)
}

// runInStep is mountInStep with another use of each mount.
func (s *directorySite) runInStep(step, home string, use func(h *lab.Host, mount string) error) {
	s.t.Helper()
	var nodes []string
	var addresses []byte
	for _, h := range s.Hosts {
		nodes, addresses = append(nodes, h.Name), fmt.Appendln(addresses, h.IP(), h.Name)
	}
	s.must(os.WriteFile(home+"/hosts", addresses, 0o644))
	for _, h := range s.Hosts {
		s.must(h.Command("mount", "--bind", home+"/hosts", "/etc/hosts").Run())
	}
	var tasks errgroup.Group
	for _, h := range s.Hosts {
		tasks.Go(func() error {
			if s.beforeMount != nil {
				s.beforeMount(h)
			}
			out, err := h.Command("env", "HOME="+home, "XDG_CONFIG_HOME=", "XDG_STATE_HOME=", "SLURM_JOB_ID=1", "SLURM_STEP_ID="+step,
				"SLURM_STEP_NODELIST="+strings.Join(nodes, ","), "SLURMD_NODENAME="+h.Name, "MUSTER_STORE_DIR="+h.Dir+"/user",
				"MUSTER_AGENT_SOCKET="+h.Socket(), binary, "mount", s.tree.ref, h.Dir+"/step"+step).CombinedOutput()
			if err != nil {
				return fmt.Errorf("on %s: %w: %s", h.Name, err, out)
			}
			return use(h, h.Dir+"/step"+step)
		})
	}
	s.must(tasks.Wait())
}

func TestDirectoryWithoutAgents(t *testing.T) {
	s, home := newDirectorySite(t), t.TempDir()
	s.mountInStep("0", home)
	s.expectRead("the first step", directorySize, directorySize*105/100)
	for _, h := range s.Hosts {
		s.expectOneCopyIn(h.Dir + "/user")
	}
	s.mountInStep("1", home)
	s.expectRead("the second step", 0, 0)
}

func TestDirectoryThroughLeases(t *testing.T) {
	s := newDirectorySite(t)
	s.start(lab.StartOptions{})
	s.mountInStep("0", t.TempDir())
	s.expectRead("the step", directorySize, directorySize*105/100)
	for _, h := range s.Hosts {
		s.expectOneCopyIn(h.Store())
		s.expectNoCopyIn(h.Dir + "/user")
	}
}

func TestSingleNodeLeaseOfADirectory(t *testing.T) {
	fs, err := parallelfs.New(1)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(fs.Close)
	s := &directorySite{cluster: newCluster(t, 1, 0), fs: fs, source: fs.Source, tree: image{ref: fs.Path}, random: rand.NewChaCha8([32]byte{})}
	s.write("shard1", shardSize)
	s.write("shard2", shardSize)
	s.must(fs.Attach(s.Lab))
	h := s.Hosts[0]
	s.start(lab.StartOptions{Alone: true}, h)

	// The agent does not see this mount.
	const private = `mount -t tmpfs own $1; echo own >$1/file; $0 mount $1 $2 >/dev/null; ls $2; $0 umount $2`
	if got := outputOf(t, h.Command("env", "MUSTER_STORE_DIR="+h.Dir+"/user", "MUSTER_AGENT_SOCKET="+h.Socket(),
		"unshare", "--mount", "sh", "-ec", private, binary, s.tree.ref, h.Dir+"/private")); got != "file\n" {
		t.Errorf("a mount of a private directory shows %q", got)
	}

	mount := s.mountAlone(h)
	outputOf(t, h.Command("cmp", s.source+"/shard1", mount+"/shard1"))
	s.expectRead("one file", shardSize, shardSize*11/10)
	s.must(h.Stop())
	outputOf(t, h.Command("cmp", s.source+"/shard2", mount+"/shard2"))
	s.expectRead("another, without the agent", shardSize, shardSize*11/10)
	s.expectNoCopyIn(h.Dir + "/user")
}

// The agent has the only copy of what a lease has read, and reserves no room for it.
func TestLeaseAfterChanges(t *testing.T) {
	const large = 120 << 20 // more than a mount keeps in memory
	source := t.TempDir()
	s := &directorySite{cluster: newCluster(t, 1, 0), source: source, tree: image{ref: source + "/mounted"}, random: rand.NewChaCha8([32]byte{})}
	s.write("mounted/read", large)
	s.write("mounted/unread", shardSize)
	s.write("staged/file", large)
	h := s.Hosts[0]
	s.start(lab.StartOptions{Alone: true, Set: map[string]string{"store.quota": "200MiB"}}, h)
	mount := s.mountAlone(h)
	readPastPageCache := func() string {
		return outputOf(t, h.Command("sh", "-c", `dd if=$0 iflag=nocache count=0 status=none; cksum <$0`, mount+"/read"))
	}
	want := readPastPageCache()
	s.write("mounted/read", large)
	s.write("mounted/unread", shardSize)
	if h.Command("cat", mount+"/unread").Run() == nil {
		t.Error("a file that has changed can be read")
	}
	if got := readPastPageCache(); got != want {
		t.Errorf("a cached file reads as %q, and before as %q", got, want)
	}
	s.stage(h, 0, image{ref: source + "/staged", size: large})
}

func TestEachNodeMountsItsOwnLocalDirectory(t *testing.T) {
	s := &directorySite{cluster: newCluster(t, 4, 0), source: t.TempDir()}
	s.tree.ref = s.source
	for _, h := range s.Hosts {
		s.must(h.Command("sh", "-ec", `mount -t tmpfs own $0; head -c 12M /dev/urandom >$0/shard; sleep 0.02`, s.source).Run())
	}
	s.mountInStep("0", t.TempDir())
	s.start(lab.StartOptions{})
	for _, h := range s.Hosts {
		s.must(h.Command("sh", "-ec", `head -c 12M /dev/urandom >$0/shard; sleep 0.02`, s.source).Run())
	}
	s.mountInStep("1", t.TempDir())
}

func TestEachNodeFollowsItsOwnLink(t *testing.T) {
	s, local := newDirectorySite(t), t.TempDir()
	for i, h := range s.Hosts {
		s.must(h.Command("sh", "-ec", `mount -t tmpfs own $0; ln -s $1 $0/link`, local, fmt.Sprint(s.tree.ref, "/lib/package", i)).Run())
	}
	s.source, s.tree.ref = local+"/link", local+"/link"
	s.start(lab.StartOptions{})
	s.mountInStep("0", t.TempDir())
}

func TestEachNodeFollowsALinkToItsOwnDisk(t *testing.T) {
	s, local := &directorySite{cluster: newCluster(t, 4, 0), source: t.TempDir()}, t.TempDir()
	s.tree.ref = s.source
	for _, h := range s.Hosts {
		s.must(h.Command("sh", "-ec", `mount -t tmpfs own $0; echo $1 >$0/name; touch -d @1700000000 $0/name`, local, h.Name).Run())
	}
	s.must(os.Symlink(local+"/name", s.source+"/name"))
	s.mountInStep("0", t.TempDir())
	s.start(lab.StartOptions{})
	s.mountInStep("1", t.TempDir())
}

// As in a task farm, whose first task is still running.
func TestLateTaskSeesTheCurrentDirectory(t *testing.T) {
	t.Parallel()
	s := &directorySite{cluster: newCluster(t, 2, 0), source: t.TempDir(), random: rand.NewChaCha8([32]byte{})}
	s.tree.ref = s.source
	s.write("inputs/1", 100)
	s.start(lab.StartOptions{})
	first, compared := context.WithTimeout(t.Context(), time.Minute)
	defer compared()
	s.beforeMount = func(h *lab.Host) {
		if h != s.Hosts[0] {
			<-first.Done()
			s.write("inputs/2", 100)
			time.Sleep(5 * time.Second) // until the listing has expired
		}
	}
	s.runInStep("0", t.TempDir(), func(h *lab.Host, mount string) error {
		defer compared()
		return s.compare(h, mount)
	})
}

func TestEachNodeSeesItsOwnSubmount(t *testing.T) {
	s, other := &directorySite{cluster: newCluster(t, 2, 0), source: t.TempDir()}, t.TempDir()
	s.tree.ref = s.source
	s.must(errors.Join(os.Mkdir(s.source+"/sub", 0o755), os.WriteFile(other+"/file", nil, 0o644)))
	s.start(lab.StartOptions{})
	for i, h := range s.Hosts { // one of them is the resolver
		s.must(h.Command("mount", "--bind", other, s.source+"/sub").Run())
		s.mountInStep(fmt.Sprint(i), t.TempDir())
		s.must(h.Command("umount", "--lazy", s.source+"/sub").Run())
	}
}

func TestJobShowsNoNodeTheFilesOfAnother(t *testing.T) {
	c, local := newCluster(t, 3, 0), t.TempDir()
	const build = `mount -t tmpfs own $0; cd $0; mkdir d; echo $1 >d/name; touch -d @1700000000 d/name d; mksquashfs d d.sqsh -quiet`
	for _, h := range c.Hosts {
		outputOf(t, h.Command("sh", "-ec", build, local, h.Name))
	}
	c.start(lab.StartOptions{})
	for _, name := range []string{"d", "d.sqsh"} {
		for i, h := range c.stage(c.Hosts[0], 6, image{ref: local + "/" + name}, "--hosts", c.Names(), "--job", name).Hosts {
			if h.Mount == "" {
				continue
			}
			if got := outputOf(t, c.Hosts[i].Command("cat", h.Mount+"/name")); got != h.Host+"\n" {
				t.Errorf("%s: node %s shows %q", name, h.Host, got)
			}
		}
	}
}

// As after sbcast --preserve, but the copies differ where no attribute shows it.
func TestJobShowsOneOfTheCopiesOnItsNodes(t *testing.T) {
	c, local := newCluster(t, 3, 0), t.TempDir()
	const build = `mount -t tmpfs own $0; cd $0; mkdir d; yes $1 | head -c 12M >d/data; yes | head -c 1M >d/a
		SOURCE_DATE_EPOCH=1700000000 mksquashfs d mounted.sqsh -quiet -noD -noI -noF
		cp mounted.sqsh complete.sqsh; touch -d @1700000000 *.sqsh`
	for _, h := range c.Hosts {
		outputOf(t, h.Command("sh", "-ec", build, local, h.Name))
	}
	c.start(lab.StartOptions{})
	for _, ready := range []string{"mounted", "complete"} {
		var lines []string
		for i, h := range c.stage(c.Hosts[0], 0, image{ref: local + "/" + ready + ".sqsh"}, "--hosts", c.Names(), "--job", ready, "--ready", ready).Hosts {
			lines = append(lines, strings.Fields(outputOf(t, c.Hosts[i].Command("uniq", h.Mount+"/data")))...)
		}
		if len(lines) != len(c.Hosts) || len(slices.Compact(slices.Clone(lines))) != 1 {
			t.Errorf("%s: the nodes show %q", ready, lines)
		}
	}
}

// A mount of one node reads nothing ahead, so its files can be changed before they are cached.
func TestChangedFileOfADirectoryGivesAnError(t *testing.T) {
	s := newDirectorySite(t)
	h, mount := s.Hosts[0], s.Hosts[0].Dir+"/mount"
	outputOf(t, h.Command("env", "MUSTER_STORE_DIR="+h.Store(), binary, "mount", s.tree.ref, mount))
	outputOf(t, h.Command("cmp", "-n", "4096", s.source+"/shard1", mount+"/shard1"))
	s.write("../../blobs/1", shardSize)
	if out, err := h.Command("sha256sum", mount+"/shard1").CombinedOutput(); err == nil || !strings.Contains(string(out), "Input/output error") {
		t.Errorf("reading a changed file: %v: %s", err, out)
	}
	outputOf(t, h.Command("cmp", s.source+"/shard2", mount+"/shard2"))
	if log, _ := os.ReadFile(h.Store() + "/mount.log"); !strings.Contains(string(log), "blobs/1: the file changed") {
		t.Errorf("the log does not name the file:\n%s", log)
	}
}

const safetensorsProgram = `
import sys, numpy
from safetensors import safe_open
from safetensors.numpy import save_file
action, top = sys.argv[1:]
random = numpy.random.default_rng(1)
for shard, rows in (("large", 1500), ("small", 10)):
    tensors = {f"layer{i}": random.random((rows, 1000), dtype="f4") for i in range(3)}
    if action == "save":
        save_file(tensors, f"{top}/{shard}")
        continue
    with safe_open(f"{top}/{shard}.safetensors", "np") as f:
        print(shard, sorted(f.keys()) == sorted(tensors) and all((f.get_tensor(k) == v).all() for k, v in tensors.items()))
`

func TestSafetensorsLoadsFromADirectory(t *testing.T) {
	python := tools.Dir(t, "safetensors") + "/bin/python"
	c, top := newCluster(t, 2, 0), t.TempDir()
	if err := errors.Join(os.Mkdir(top+"/blobs", 0o755), os.MkdirAll(top+"/snapshots/main", 0o755),
		os.Symlink("../../blobs/large", top+"/snapshots/main/large.safetensors"),
		os.Symlink("../../blobs/small", top+"/snapshots/main/small.safetensors")); err != nil {
		t.Fatal(err)
	}
	outputOf(t, exec.Command(python, "-B", "-c", safetensorsProgram, "save", top+"/blobs"))
	c.start(lab.StartOptions{})
	for _, ready := range []string{"mounted", "complete"} {
		r := c.stage(c.Hosts[0], 0, image{ref: top + "/snapshots/main"}, "--hosts", c.Names(), "--job", ready, "--ready", ready)
		if got := outputOf(t, c.Hosts[1].Command(python, "-B", "-c", safetensorsProgram, "load", r.Hosts[1].Mount)); got != "large True\nsmall True\n" {
			t.Errorf("%s: %s", ready, got)
		}
	}
}
