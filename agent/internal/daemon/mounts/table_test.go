package mounts

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/internal/swarm/nodetest"
	"github.com/muster-hpc/muster/agent/internal/swarm/telemetry"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// newTable returns a Table whose cache has the index of the registry's image for "job", and the Spec of that image.
func newTable(t *testing.T) (*Table, *nodetest.Registry, Spec) {
	st, err := store.Open(t.TempDir(), store.Options{})
	nodetest.Check(t, err)
	quiet := slog.New(slog.DiscardHandler)
	table := NewTable(t.Context(), Options{Root: t.TempDir(), Store: st, IdleTTL: time.Hour, Log: telemetry.New("node", quiet, quiet)})
	t.Cleanup(func() {
		table.Close()
		_ = st.Close()
	})
	r := nodetest.NewRegistry(t, 100<<10)
	nodetest.Check(t, layerindex.In(st).Put(r.Image.Layers[0], layerindex.Job("job"), r.Index))
	return table, r, Spec{Image: r.Image, Reusable: true}
}

// layerAgent is an agent that only serves one layer.
type layerAgent struct {
	control.Agent
	layer []byte
}

func (a layerAgent) Read(_ context.Context, _ control.Caller, q control.ReadRequest, send func([]byte) error) error {
	return send(a.layer[q.Range.Start:q.Range.End])
}

func TestMountProcessNeedsOnlyItsRequestAndTheAgent(t *testing.T) {
	table, r, spec := newTable(t)
	t.Chdir(t.TempDir()) // the path of a socket must be short
	l, err := control.Listen("agent.sock")
	nodetest.Check(t, err)
	server := control.New(layerAgent{layer: r.Layer}, func(error) int { return 1 })
	go server.Serve(l)
	defer server.Stop()

	q := table.Add("job").request(spec)
	q.Agent, q.Job = "agent.sock", "job"
	build := func() error {
		encoded, _ := json.Marshal(q)
		if !IsRequest(encoded) {
			t.Fatal("not taken for a staged mount's request")
		}
		source, err := Build(t.Context(), mountd.Request{Request: encoded})
		if err != nil {
			return err
		}
		defer source.Close()
		got := make([]byte, len(r.Layer))
		nodetest.Check(t, source.Config.Blobs.ReadAt(t.Context(), source.Config.Layers[0].Ref, got, 0, ztoc.Demand))
		if _, ok := source.Config.Table.Lookup(tree.Root, []byte("file")); !ok || !bytes.Equal(got, r.Layer) {
			t.Error("the mount would show another image")
		}
		return nil
	}
	q.Resolved = packImage(spec.Image)
	nodetest.Check(t, build())

	q.Resolved = nil // as older agents wrote it
	if err := build(); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("an older request, without the image in the cache: %v", err)
	}
	image.Keep(table.Store, spec.Image, "")
	nodetest.Check(t, build())
	if n := r.Requests.Load(); n > 0 {
		t.Errorf("%d requests to the registry", n)
	}
}

func TestReuseKeyFollowsWhatAMountShows(t *testing.T) {
	table, r, spec := newTable(t)
	key := table.Add("job").reuseKey(spec)
	if table.Add("next").reuseKey(spec) == key {
		t.Error("a job with another index would reuse the mount")
	}
	layerindex.In(table.Store).Promote(r.Image.Layers[0].Digest, layerindex.Job("job"), layerindex.Trusted)
	otherUser, raw, fixed := spec, spec, spec
	otherUser.UID, raw.Raw, fixed.Reusable = 1000, true, false
	m := table.Add("later")
	if m.reuseKey(spec) != key || m.reuseKey(otherUser) == key || m.reuseKey(raw) == key || m.reuseKey(fixed) != "" {
		t.Error("only the same user, files and index may have the same key")
	}
}

func TestRequeuedJobGetsAnotherDirectory(t *testing.T) {
	table, _, spec := newTable(t)
	heir, requeued, saved := table.Add("heir"), table.Add("job"), false
	heir.Adopt(Identity{"job", "job"}, "key")
	if requeued.Claim(t.Context(), spec, func() { saved = true }) || !saved || requeued.Dir() == heir.Dir() {
		t.Errorf("saved %v, directories %s and %s", saved, requeued.Dir(), heir.Dir())
	}
}

func TestIndexesOfAJobLastAsLongAsItsMount(t *testing.T) {
	table, r, _ := newTable(t)
	layers := []ztoc.Digest{r.Image.Layers[0].Digest}
	kept := func() bool { return layerindex.In(table.Store).Has(layers[0], layerindex.Job("job")) }
	first, heir := table.Add("job"), table.Add("heir")
	heir.Adopt(Identity{"job", "job"}, "key")
	first.Forget()
	first.DropIndexes(layers)
	if !kept() {
		t.Fatal("dropped while another job uses the mount")
	}
	heir.Forget()
	heir.DropIndexes(layers)
	if kept() {
		t.Error("kept after the last job")
	}
}

type fakeTie struct{}

func (fakeTie) Free(context.Context) error { return nil }
func (fakeTie) Gone() <-chan struct{}      { return nil }
func (fakeTie) Close()                     {}

func addIdle(table *Table, last Idle, key string) {
	m := newIdleMount(last, Identity{last.Job, last.Job}, key)
	m.tie = fakeTie{}
	table.idle = append(table.idle, m)
}

func TestIdleMountKeepsItsSpaceAndDirectoryUntilItIsRemoved(t *testing.T) {
	table, _, spec := newTable(t)
	synctest.Test(t, func(t *testing.T) {
		requeued := table.Add("job")
		addIdle(table, Idle{Job: "job"}, requeued.reuseKey(spec))
		removing := table.takeIdle(func(*idleMount) bool { return true })
		if requeued.Claim(t.Context(), spec, func() {}) || requeued.Dir() == table.dir("job") {
			t.Error("a job got the directory that is being removed")
		}
		freed := make(chan bool, 1)
		go func() { freed <- table.RemoveOldestIdle() }()
		synctest.Wait()
		if len(freed) > 0 || !table.AnyIdle() {
			t.Error("a job that needs the space does not wait for the removal")
		}
		table.destroy(removing)
		if !<-freed || table.AnyIdle() {
			t.Error("the waiting job is not told that the space is free")
		}
	})
}

func TestIdleMountGoesToTheSameImageAndUser(t *testing.T) {
	table, _, spec := newTable(t)
	nodetest.Check(t, makeDir(table.dir("job"), spec))
	layerindex.In(table.Store).Promote(spec.Image.Layers[0].Digest, layerindex.Job("job"), layerindex.Trusted)
	stranger, next, other := table.Add("stranger"), table.Add("next"), spec
	addIdle(table, Idle{Job: "job"}, next.reuseKey(spec))
	other.UID++
	if stranger.Claim(t.Context(), other, func() {}) || !table.AnyIdle() {
		t.Error("another user took it")
	}
	if !next.Claim(t.Context(), spec, func() {}) || next.Dir() != table.dir("job") || table.AnyIdle() {
		t.Error("the same user's next job did not take it")
	}
}

func TestIdleMountsAreEvictedOldestFirst(t *testing.T) {
	table, r, spec := newTable(t)
	layers := []ztoc.Digest{r.Image.Layers[0].Digest}
	for uid, job := range []string{"oldest", "job", "newest"} {
		nodetest.Check(t, makeDir(table.dir(job), spec))
		addIdle(table, Idle{job, uint32(uid), layers}, "")
	}
	if !table.RemoveOldestIdle() || table.HasIdle(0, layers) || !table.HasIdle(1, layers) {
		t.Error("another than the oldest was removed")
	}
	if table.RemoveIdle("job", 2) || !table.RemoveIdle("job", 1) || !table.RemoveIdle("newest", -1) || table.AnyIdle() {
		t.Error("a mount must be removable by its user or by root, and by nobody else")
	}
	if left, _ := os.ReadDir(table.Root); len(left) > 0 || layerindex.In(table.Store).Has(layers[0], layerindex.Job("job")) {
		t.Errorf("%v or an index is left", left)
	}
}

func TestDirectoriesWithoutAMountAreRemoved(t *testing.T) {
	table, _, spec := newTable(t)
	starting := table.Add("starting")
	for _, dir := range []string{starting.Dir(), table.dir("recorded"), table.dir("unknown")} {
		nodetest.Check(t, makeDir(dir, spec))
	}
	if table.Recover("recorded", Identity{"recorded", "recorded"}, table.dir("recorded")) {
		t.Error("an empty directory was recovered as a mount")
	}
	table.Sweep()
	left, _ := filepath.Glob(filepath.Join(table.Root, "*", ConfigName))
	if len(left) != 1 || filepath.Dir(left[0]) != filepath.Dir(starting.Dir()) {
		t.Errorf("after the sweep: %v", left)
	}
	_, err := starting.Remove(nil)
	if left, _ := os.ReadDir(table.Root); err != nil || len(left) > 0 {
		t.Errorf("after the job: %v, %v", left, err)
	}
	if _, err := starting.Squashfs(t.Context(), spec); err == nil {
		t.Error("a job that has ended got a new mount")
	}
}

func TestSweepFinishesAnInterruptedRemoval(t *testing.T) {
	table, _, spec := newTable(t)
	nodetest.Check(t, makeDir(table.dir("removed"), spec))
	nodetest.Check(t, os.Remove(table.dir("removed")))
	nodetest.Check(t, os.Mkdir(filepath.Dir(table.dir("created")), 0o700))
	nodetest.Check(t, os.Mkdir(filepath.Join(table.Root, "lost+found"), 0o700))
	table.Sweep()
	if left, _ := os.ReadDir(table.Root); len(left) != 1 || left[0].Name() != "lost+found" {
		t.Errorf("after the sweep: %v", left)
	}
}
