package agent_test

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// A directRequest asks for a mount like that of 'muster mount', without an agent.
type directRequest struct{ Source, Cache string }

func buildMount(ctx context.Context, r mountd.Request) (*mountd.Source, error) {
	var q directRequest
	if json.Unmarshal(r.Request, &q) != nil || q.Source == "" {
		return agent.BuildMount(ctx, r)
	}
	st, err := store.Open(q.Cache, store.Options{})
	if err != nil {
		return nil, err
	}
	repo := origin.OpenFile(origin.Reference{File: q.Source}, origin.FileOptions{})
	img, err := image.Open(ctx, image.Options{Repo: repo, Store: st, Alone: true, Log: slog.Default()})
	if err != nil {
		return nil, err
	}
	return &mountd.Source{
		Config: img.Config(), Table: img.TableFile(), State: []byte("{}"), Close: img.Close,
		Mount: lazyfs.MountOptions{Name: q.Source, AllowOther: true},
	}, nil
}

// A modelJob is a set of mounts that must all show one version of each file.
type modelJob struct {
	name     string
	uid      int // root's is a direct mount, which all users can enter
	mounts   []string
	end      func()
	files    map[string]*shownFile
	readable map[int]map[string]fileVersion // at the source when the job began, by user
}

// A shownFile is what a job may get for one path, and what it has got.
type shownFile struct {
	listed fileVersion
	// changed says that the source has, at some time since, given the job's user other content or none for this path.
	changed bool
	reads   []fileRead
}

type fileRead struct {
	off, asked int
	got        []byte
}

// consistent reports whether all reads are of one version. That is a later one only if the file has been overwritten.
func (f *shownFile) consistent() bool {
	return slices.ContainsFunc(f.listed.file.versions[f.listed.n:], func(content []byte) bool {
		return !slices.ContainsFunc(f.reads, func(r fileRead) bool {
			return !bytes.Equal(r.got, content[min(r.off, len(content)):min(r.off+r.asked, len(content))])
		})
	})
}

// A directoryModel runs jobs on a sourceTree.
type directoryModel struct {
	*sourceTree
	nodes  []*node
	log    *os.File // of all mounts
	jobs   []*modelJob
	trace  []string
	counts map[string]int
}

func (m *directoryModel) note(format string, args ...any) {
	m.trace = append(m.trace, strings.ReplaceAll(fmt.Sprintf(format, args...), m.root+"/", ""))
}

func (m *directoryModel) fatalf(format string, args ...any) {
	m.t.Helper()
	log, _ := os.ReadFile(m.log.Name())
	m.t.Fatalf("%s\nafter:\n%s\nthe mounts' log ends:\n%s", fmt.Sprintf(format, args...),
		strings.Join(m.trace[max(0, len(m.trace)-80):], "\n"), log[max(0, len(log)-1500):])
}

func (m *directoryModel) changeSource() {
	m.note("%s", m.change())
	m.counts["changes"]++
	for _, j := range m.jobs {
		now, _ := m.view(j.uid)
		for name, f := range j.files {
			f.changed = f.changed || now[name] != f.listed
		}
	}
}

// request returns one for some of the nodes, and the first of those.
func (m *directoryModel) request(job string, uid int) (control.StageRequest, *node) {
	q := control.StageRequest{
		Job: job, Image: m.root, UID: int64(uid), GID: int64(uid), Timeout: 2 * time.Minute,
		Ready: pick(m.random, control.Mounted, control.Mounted, control.Mounted, control.Complete),
	}
	chosen := m.random.Perm(len(m.nodes))
	if !m.restoresTimes {
		chosen = chosen[:1+m.random.IntN(len(chosen))]
	}
	for _, i := range chosen {
		q.Hosts = append(q.Hosts, hosts(len(m.nodes))[i])
	}
	m.note("stage %s for %d on %v until %s", job, uid, chosen, q.Ready)
	return q, m.nodes[chosen[0]]
}

// epilog ends a job on each node, as a scheduler does.
func (m *directoryModel) epilog(job string) {
	for _, n := range m.nodes {
		_, err := n.client.Unstage(context.Background(), control.UnstageRequest{Job: job, Here: true, Spare: true})
		if err != nil && !strings.Contains(err.Error(), "not staged") {
			m.t.Error(err)
		}
	}
}

func (m *directoryModel) stageJob(j *modelJob, denied bool) {
	q, at := m.request(j.name, j.uid)
	j.end = func() { m.epilog(j.name) }
	r, err := at.client.Stage(m.t.Context(), q, nil)
	m.must(err)
	for _, h := range r.Hosts {
		if denied != (h.Mount == "") || denied != strings.Contains(h.Error, "permission denied") {
			m.fatalf("%s on %s: mount %q and error %q; the source denies something: %v", j.name, h.Host, h.Mount, h.Error, denied)
		}
		if !denied {
			j.mounts = append(j.mounts, h.Mount)
		}
	}
}

func (m *directoryModel) mountDirectly(j *modelJob) {
	n, dir := pick(m.random, m.nodes...), filepath.Join(m.dir, j.name)
	m.note("mount %s on %s", j.name, n.name)
	request, err := json.Marshal(directRequest{m.root, n.store.Dir()}) // root shares the agent's cache
	m.must(errors.Join(err, os.Mkdir(dir, 0o755)))
	mount, err := mountd.Start(m.t.Context(), mountd.Options{Dir: dir, Request: request, Log: m.log})
	m.must(err)
	j.mounts = []string{dir}
	j.end = func() {
		_, err := mount.Unmount(context.Background())
		m.must(err)
	}
}

func (m *directoryModel) beginJob(name string) {
	users := modelUsers
	if !m.restoresTimes || len(m.nodes) == 1 {
		users = append([]int{0}, users...)
	}
	j := &modelJob{
		name: name, uid: pick(m.random, users...), end: func() {},
		files: map[string]*shownFile{}, readable: map[int]map[string]fileVersion{},
	}
	listed, denied := m.view(j.uid)
	for name, v := range listed {
		j.files[name] = &shownFile{listed: v}
	}
	for _, uid := range modelUsers {
		if j.uid == 0 || j.uid == uid {
			j.readable[uid], _ = m.view(uid)
		}
	}
	m.jobs = append(m.jobs, j)
	if j.uid == 0 {
		m.mountDirectly(j)
	} else {
		m.stageJob(j, denied)
	}
	if denied {
		m.counts["refused jobs"]++
		m.endJob(len(m.jobs) - 1)
		return
	}
	m.counts["jobs"]++
	m.compareNames(j)
	if len(m.jobs) > 3 {
		m.endJob(m.random.IntN(3))
	}
}

func (m *directoryModel) compareNames(j *modelJob) {
	want, _ := fs.Glob(os.DirFS(m.root), "d*/*")
	for _, mount := range j.mounts {
		if got, _ := fs.Glob(os.DirFS(mount), "d*/*"); !slices.Equal(got, want) {
			m.fatalf("%s has %v, and the source %v", mount, got, want)
		}
	}
}

func (m *directoryModel) endJob(i int) {
	j := m.jobs[i]
	m.jobs = slices.Delete(m.jobs, i, i+1)
	m.note("end %s", j.name)
	j.end()
}

// cancelJob ends a job at some moment of its start.
func (m *directoryModel) cancelJob(name string) {
	q, at := m.request(name, pick(m.random, modelUsers...))
	q.NoMount = true
	ctx, cancel := context.WithTimeout(m.t.Context(), time.Duration(m.random.IntN(30_000))*time.Microsecond)
	defer cancel()
	_, _ = at.client.Stage(ctx, q, nil) // any outcome is right
	m.epilog(name)
	m.counts["cancellations"]++
}

func (m *directoryModel) read(j *modelJob) {
	name := pick(m.random, slices.Sorted(maps.Keys(j.files))...)
	f, path := j.files[name], pick(m.random, j.mounts...)+"/"+name
	uid := pick(m.random, j.uid, j.uid, modelUsers[0], modelUsers[1])
	r := fileRead{off: m.random.IntN(len(f.listed.content()) + 1), asked: pick(m.random, 1, 4096, 4096, 200_000)}
	if m.random.IntN(20) == 0 {
		r.off, r.asked = 0, len(f.listed.content())+1
	}
	var err error
	asUser(uid, func() { r.got, err = readRange(path, r.off, r.asked) })
	_, allowed := j.readable[uid][name]
	switch {
	case uid != 0 && !allowed && !errors.Is(err, fs.ErrPermission):
		m.fatalf("%s: user %d has access to %s: %v", j.name, uid, path, err)
	case uid != j.uid && errors.Is(err, fs.ErrPermission): // modes cannot express all that a source allows
		m.counts["denied reads"]++
	case f.changed && errors.Is(err, unix.EIO):
		m.counts["reads of changed files that failed"]++
	case err != nil:
		m.fatalf("%s: %v; the file has changed: %v", j.name, err, f.changed)
	default:
		f.reads = append(f.reads, r)
		if !f.consistent() {
			m.fatalf("%s: read %d of %s, at %d, is of another version; the file has changed: %v", j.name, len(f.reads), path, r.off, f.changed)
		}
		m.counts["reads"]++
	}
}

func readRange(path string, off, n int) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	p := make([]byte, n)
	n, err = f.ReadAt(p, int64(off))
	if err == io.EOF {
		err = nil
	}
	return p[:n], err
}

func runDirectoryModel(t *testing.T, seed uint64, nodes int, restoresTimes bool) {
	t.Parallel()
	const operations = 3400
	m := &directoryModel{sourceTree: newSourceTree(newWorld(t), rand.New(rand.NewPCG(seed, 0))), counts: map[string]int{}}
	m.restoresTimes = restoresTimes
	var err error
	m.log, err = os.OpenFile(m.dir+"/log", os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	m.must(err)
	t.Cleanup(func() { m.log.Close() })
	// Without FetchOn, downloads pause beside running tasks, so files change before they are cached, as large ones do.
	m.nodes = m.swarm(nodes, func(_ int, o *agent.Options) {
		o.Mounts, o.MountConf.Log, o.Spare = filepath.Join(m.dir, "mounts", o.Name), m.log, time.Minute
		o.ServeOthers, o.BusyCPU = true, 100
	})
	defer func() {
		for len(m.jobs) > 0 {
			m.endJob(0)
		}
	}()
	for i := range operations {
		switch n := m.random.IntN(100); {
		case n < 2 || len(m.jobs) == 0 && n < 50:
			m.beginJob(fmt.Sprint("job", i))
		case n < 3:
			m.cancelJob(fmt.Sprint("cancelled", i))
		case n < 6:
			q := control.TasksRequest{Job: "other", Running: m.random.IntN(8) > 0}
			m.must(pick(m.random, m.nodes...).client.Tasks(t.Context(), q))
		case n < 40 || len(m.jobs) == 0:
			m.changeSource()
		default:
			m.read(pick(m.random, m.jobs...))
		}
	}
	t.Log(m.counts)
	if log, _ := os.ReadFile(m.log.Name()); bytes.Contains(log, []byte("DATA RACE")) || bytes.Contains(log, []byte("panic")) {
		t.Errorf("the mounts' log:\n%s", log)
	}
	if m.counts["reads"] < operations/4 {
		t.Errorf("too few reads have succeeded: %v", m.counts)
	}
}

// Each read gives one version's bytes or an error, and an error only if the source no longer has those bytes at that path.
// MUSTER_SEED selects other sequences.
func TestDirectoryModel(t *testing.T) {
	t.Parallel()
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("MUSTER_SEED"), "1"), 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	t.Run("one node", func(t *testing.T) { runDirectoryModel(t, 3*seed, 1, true) })
	t.Run("three nodes", func(t *testing.T) { runDirectoryModel(t, 3*seed+1, 3, true) })
	// A job compares a file only with what its own nodes have, so here every write changes the modification time.
	// docs/reference/images.md states this limit.
	t.Run("overlapping nodes", func(t *testing.T) { runDirectoryModel(t, 3*seed+2, 3, false) })
}
