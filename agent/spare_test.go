package agent_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/lazyfs"
)

// TestSpare has jobs leave their mounts to each other.
func TestSpare(t *testing.T) {
	const user = 4799 // not root: the mount namespaces of other tests would count as users of the mount
	w := newWorld(t, 2<<20, 1<<20)
	options := func(o *agent.Options) { o.Mounts, o.Spare = filepath.Join(w.dir, "mounts", o.Name), time.Hour }
	n := w.start("n0", options)
	stage := func(job string, uid int64) string {
		t.Helper()
		r := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.UID, q.Ready, q.NoMount = job, uid, control.Complete, false })
		if r.Failed > 0 {
			t.Fatalf("%s: %+v", job, r.Hosts)
		}
		return r.Hosts[0].Mount
	}
	end := func(job string, spare bool) {
		t.Helper()
		if _, err := n.client.Unstage(t.Context(), control.UnstageRequest{Job: job, Here: true, Spare: spare}); err != nil {
			t.Error(err)
		}
	}
	there := func(dir string) bool { _, err := lazyfs.Mounted(dir); return err == nil }
	goes := func(dir, why string) {
		t.Helper()
		for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
			if _, err := os.Stat(filepath.Dir(dir)); err != nil && !there(dir) {
				return
			}
		}
		t.Errorf("%s: %s is still there", why, dir)
	}

	first := stage("first", user)
	want := sums(t, first)
	end("first", true)
	if !there(first) {
		t.Fatal("the mount was not left")
	}
	second := stage("second", user)
	if second != first {
		t.Errorf("mounted on %s, and %s was there", second, first)
	}
	// A job that is queued again has the name of the one that the mount was made for.
	again := stage("first", user)
	if again == second {
		t.Error("two jobs have one mount")
	}
	end("second", true)
	if got := sums(t, again); len(got) != len(want) {
		t.Errorf("%d files of %d", len(got), len(want))
	}
	if third := stage("third", user); third != second {
		t.Errorf("mounted on %s, and %s was there", third, second)
	}
	if other := stage("other", 4711); other == second || other == again {
		t.Error("another user has got it")
	}
	end("other", false)
	end("third", false)
	goes(second, "unstaged")

	// Who is inside keeps it from being left, and loses it as ever.
	inside := exec.Command("sleep", "600")
	inside.Dir = again
	if err := inside.Start(); err != nil {
		t.Fatal(err)
	}
	end("first", true)
	goes(again, "somebody was in it")
	_ = inside.Process.Kill()
	_ = inside.Wait()

	// It goes when somebody says so, when its processes are gone, and with the agent.
	dir := stage("a", user)
	end("a", true)
	end("a", false)
	goes(dir, "unstaged after its job")
	dir = stage("b", user)
	end("b", true)
	killProcesses(t, dir)
	goes(dir, "its processes were killed")
	dir = stage("c", user)
	end("c", true)
	if !there(dir) {
		t.Error("the mount was not left")
	}
	n.stop()
	goes(dir, "the agent was stopped")
	n = w.start("n0", func(o *agent.Options) { options(o); o.Spare = 100 * time.Millisecond })
	dir = stage("d", user)
	end("d", true)
	goes(dir, "its time is over")
}

// The disk may fill up before the cache reaches its quota, because jobs write to the same disk.
func TestIdleMountYieldsItsDiskSpace(t *testing.T) {
	w := newWorld(t, 19<<20)
	disk := filepath.Join(w.dir, "n0")
	if err := os.Mkdir(disk, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("disk", disk, "tmpfs", 0, fmt.Sprint("mode=755,size=", w.size*3/2)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	n := w.start("n0", func(o *agent.Options) { o.Mounts, o.Spare = filepath.Join(w.dir, "mounts"), time.Hour })
	for i, image := range []string{w.image, newWorld(t, 20<<20).image, w.image} {
		job := fmt.Sprint("job", i)
		r := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.Image, q.UID, q.NoMount = job, image, 4798, false })
		if r.Failed > 0 {
			t.Fatalf("%s: %s", job, r.Hosts[0].Error)
		}
		if _, err := n.client.Unstage(t.Context(), control.UnstageRequest{Job: job, Here: true, Spare: true}); err != nil {
			t.Fatal(err)
		}
		if _, err := lazyfs.Mounted(r.Hosts[0].Mount); err != nil {
			t.Fatalf("%s has left no idle mount: %v", job, err)
		}
	}
	if err := os.WriteFile(disk+"/ballast", make([]byte, 2*w.size), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatalf("filling the disk: %v", err)
	}
	if fault := n.agent.Fault(); fault != nil {
		t.Errorf("the node is unhealthy, although it can free an idle mount: %v", fault)
	}
}

func TestSmallIdleMountDoesNotHideAFullDisk(t *testing.T) {
	w := newWorld(t, 1<<20)
	disk := filepath.Join(w.dir, "n0")
	w.must(os.Mkdir(disk, 0o755))
	w.must(unix.Mount("disk", disk, "tmpfs", 0, "mode=755,size=100m"))
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	n := w.start("n0", func(o *agent.Options) { o.Mounts, o.Spare = filepath.Join(w.dir, "mounts"), time.Hour })
	w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.UID, q.NoMount = "job", 4798, false })
	_, err := n.client.Unstage(t.Context(), control.UnstageRequest{Job: "job", Here: true, Spare: true})
	w.must(err)
	if err := os.WriteFile(disk+"/ballast", make([]byte, 100<<20), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatalf("filling the disk: %v", err)
	}
	if n.agent.Fault() == nil {
		t.Error("the node is healthy, although freeing the mount would leave no room for an image")
	}
}

func TestIdleMountIsReusedOnlyIfItsFilesAreIntact(t *testing.T) {
	w := newWorld(t, 2<<20, 1<<20)
	n := w.start("n0", func(o *agent.Options) { o.Mounts, o.Spare = filepath.Join(w.dir, "mounts"), time.Hour })
	jobs := 0
	run := func(inside func(dir string)) (dir string) {
		t.Helper()
		jobs++
		job := fmt.Sprint("job", jobs)
		r := w.stage(n, 1, func(q *control.StageRequest) { q.Job, q.UID, q.Ready, q.NoMount = job, 4797, control.Complete, false })
		if r.Failed > 0 {
			t.Fatalf("%s: %s", job, r.Hosts[0].Error)
		}
		inside(r.Hosts[0].Mount)
		if _, err := n.client.Unstage(t.Context(), control.UnstageRequest{Job: job, Here: true, Spare: true}); err != nil {
			t.Fatal(err)
		}
		return r.Hosts[0].Mount
	}
	var want string
	idle := run(func(dir string) { want = fmt.Sprint(sums(t, dir)) })
	compare := func(dir string) {
		if fmt.Sprint(sums(t, dir)) != want {
			t.Errorf("%s shows other files", dir)
		}
	}
	for _, kind := range []string{"table", "ztoc"} {
		if run(compare) != idle {
			t.Fatal("an intact mount was not reused")
		}
		files, _ := filepath.Glob(filepath.Join(n.store.Dir(), "files", kind, "*"))
		// Corrupt each file that the mount has open. Then delete the file, so that a scan of the cache cannot find the corruption.
		for _, file := range files {
			if err := errors.Join(os.Truncate(file, 100), os.Remove(file)); err != nil {
				t.Fatal(err)
			}
		}
		damaged := idle
		idle = run(compare)
		if idle == damaged {
			t.Fatalf("a mount with a damaged %s was reused", kind)
		}
	}
}

// When a node builds a metadata file from a peer's layer index, it caches the file under a job-specific name. The node renames the file
// when the job ends. A later job must still be able to reuse the mount that opened the file under its old name.
func TestIdleMountsOfAnImagesFirstJobAreReused(t *testing.T) {
	w := newWorld(t, 12<<20)
	nodes := w.swarm(3, func(i int, o *agent.Options) { w.withMounts(i, o); o.Spare = time.Hour })
	stage := func(job string) []control.HostState {
		r := w.stage(nodes[0], len(nodes), func(q *control.StageRequest) { q.Job, q.UID, q.NoMount = job, 4796, false })
		if r.Failed > 0 {
			t.Fatalf("%+v", r.Hosts)
		}
		return r.Hosts
	}
	first := stage("first")
	w.awaitIndexes(nodes...)
	for _, n := range nodes {
		w.keepIdle(n, "first")
	}
	for i, second := range stage("second") {
		if second.Mount != first[i].Mount {
			t.Errorf("%s has not reused its mount", second.Host)
		}
	}
	w.unstage(nodes[0], "second")
}

func TestFullMountDirectoryIsAFault(t *testing.T) {
	run := t.TempDir()
	if err := unix.Mount("run", run, "tmpfs", 0, "mode=755,size=64k"); err != nil {
		t.Skip("needs root:", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(run, unix.MNT_DETACH) })
	n := newWorld(t, 1<<20).start("n0", func(o *agent.Options) { o.Mounts = run + "/muster/mounts" }) // as after a boot
	if fault := n.agent.Fault(); fault != nil {
		t.Fatal(fault)
	}
	_ = os.WriteFile(run+"/other", make([]byte, 1<<20), 0o600) // until it is full
	if fault := n.agent.Fault(); fault == nil || !strings.Contains(fault.Text, run) {
		t.Errorf("the fault is %v", fault)
	}
}
