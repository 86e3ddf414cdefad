package agent_test

import (
	"context"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
)

const (
	yearUsers = 20
	yearJobs  = 2000
	// yearRunning jobs run at a time. Their images have about 150 kB each, so they always fit.
	yearRunning = 3
	yearQuota   = 3 << 20
)

func TestYear(t *testing.T) { inVirtualTime(t, testYear) }

func testYear(t *testing.T) {
	jobs := yearJobs / 10
	if os.Getenv("MUSTER_LONG") != "" {
		jobs = yearJobs
	}
	w, random := newWorld(t, 1), rand.New(rand.NewPCG(1, 1))
	images := w.pushNightlies(jobs / 2)
	disk := filepath.Join(w.dir, "disk")
	w.must(os.Mkdir(disk, 0o700))
	w.must(unix.Mount("disk", disk, "tmpfs", 0, "size=8m,mode=700")) // the history takes up to 4 MB besides the quota
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	st, err := store.Open(disk, store.Options{Quota: yearQuota})
	w.must(err)
	t.Cleanup(func() { st.Close() })
	n := w.start("n0", func(o *agent.Options) { o.Store = st })

	began := time.Now()
	var running []func()
	peaks := [4]map[string]int{{}, {}, {}, {}} // by quarter
	for i := range jobs {
		user := control.Caller{UID: 1000 + random.Uint32N(yearUsers)}
		q := control.StageRequest{Image: images[max(0, i/2-random.IntN(4))], Hosts: hosts(1), UID: -1, Ready: control.Complete, NoMount: true}
		if i%4 == 0 { // it is never unstaged
			w.must(n.agent.Stage(t.Context(), user, q, func(e control.StageEvent) error {
				if e.Report != nil && e.Report.Failed > 0 {
					t.Errorf("stage %d: %s", i, e.Report.Hosts[0].Error)
				}
				return nil
			}))
		} else {
			q.Job = fmt.Sprint("slurm-", i)
			running = append(running, w.runUntilKilled(n, user, q, i%7 == 0))
		}
		time.Sleep(time.Minute)
		if len(running) == yearRunning {
			for _, kill := range running {
				kill()
			}
			running = nil
			time.Sleep(time.Until(began.Add(time.Duration(i+1) * (365 * 24 * time.Hour / yearJobs))))
		}
		if i%25 == 24 {
			deleteSomeFiles(disk, random)
		}
		if i%(jobs/40) == 0 {
			for what, count := range w.footprint(n, disk) {
				peaks[4*i/jobs][what] = max(peaks[4*i/jobs][what], count)
			}
		}
	}
	for _, kill := range running {
		kill()
	}
	for what, last := range peaks[3] {
		t.Logf("%s by quarter: %d %d %d %d", what, peaks[0][what], peaks[1][what], peaks[2][what], last)
		if limit := peaks[1][what]*13/10 + 5; last > limit { // steady growth would double it
			t.Errorf("%s: %d, and the limit is %d", what, last, limit)
		}
	}
}

// pushNightlies pushes images that share their first layer, to a few repositories.
func (w *world) pushNightlies(n int) (images []string) {
	for i := range n {
		images = append(images, w.pushImage(fmt.Sprintf("%d:night%d", i%7, i), layer(w.t, 1, 1), layer(w.t, uint64(1000+i), 200_000)))
		generated.Delete([2]uint64{uint64(1000 + i), 200_000})
	}
	return images
}

// pushImage returns the name of a new image, which is that of the world's repository with a suffix.
func (w *world) pushImage(suffix string, layers ...v1.Layer) string {
	img, err := mutate.ConfigFile(empty.Image, &v1.ConfigFile{OS: "linux", Architecture: "amd64", RootFS: v1.RootFS{Type: "layers"}})
	w.must(err)
	img, err = mutate.AppendLayers(img, layers...)
	w.must(err)
	ref, err := name.ParseReference(strings.TrimSuffix(w.direct, ":1")+suffix, name.Insecure)
	w.must(err)
	w.must(remote.Write(ref, img, w.transport()))
	return strings.TrimSuffix(w.image, ":1") + suffix
}

// runUntilKilled leases an image as 'muster run' does. With early, the job is killed during staging.
func (w *world) runUntilKilled(n *node, user control.Caller, q control.StageRequest, early bool) (kill func()) {
	ctx, cancel := context.WithCancel(w.t.Context())
	var lease sync.WaitGroup
	lease.Go(func() {
		started := false
		err := n.agent.Lease(ctx, user, q, func(e control.LeaseEvent) error {
			started = started || e.Image != nil
			return nil
		})
		if !early && !started {
			w.t.Errorf("%s was refused: %v", q.Job, err)
		}
	})
	if early {
		time.AfterFunc(2*time.Millisecond, cancel)
	}
	return func() { cancel(); lease.Wait() }
}

// deleteSomeFiles is a cleaner that deletes one file in twenty, whatever it is.
func deleteSomeFiles(dir string, random *rand.Rand) {
	_ = filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() && random.IntN(20) == 0 {
			_ = os.Remove(path)
		}
		return nil
	})
}

// footprint counts what a node has, apart from its history, which has a limit of 1,000 records.
func (w *world) footprint(n *node, cache string) map[string]int {
	count := func(pattern string) int {
		found, _ := filepath.Glob(pattern)
		return len(found)
	}
	if records := count(cache + "/state/history/*"); records > 1000 {
		w.t.Errorf("%d history records", records)
	}
	w.proxy.ResetLog()
	runtime.GC()
	runtime.GC() // empties the pools
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	return map[string]int{
		"files":   count(cache+"/blobs/*") + count(cache+"/files/*/*") + count(cache+"/tmp/*"),
		"records": count(cache + "/images/*"), "jobs": len(w.jobs(n)), "descriptors": count("/proc/self/fd/*"),
		"goroutines": runtime.NumGoroutine(), "heap objects": int(memory.HeapObjects), "heap kB": int(memory.HeapAlloc / 1000),
	}
}
