package agent_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/ztoc"
)

func TestWithdrawnPrefetchCanBeRemoved(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		j := newTimedJob(t, false)
		j.prefetch(time.Minute)
		_, err := j.controller.client.Unstage(t.Context(), control.UnstageRequest{Job: timedJobName, Announced: true, Over: true})
		j.must(err)
		time.Sleep(time.Minute)
		results, err := j.controller.client.Remove(t.Context(), control.RemoveRequest{Images: []string{j.image}})
		j.must(err)
		if removed := slices.DeleteFunc(results, func(r control.Removal) bool { return len(r.Removed) == 0 }); len(removed) != len(j.nodes) {
			t.Errorf("removed on %+v", removed)
		}
		j.must(j.proxy.Down())
		for _, n := range j.nodes {
			q := control.StageRequest{Job: "next", Image: j.image, Ready: control.Mounted, UID: -1, Here: true, NoMount: true, Pull: control.PullMissing}
			r, err := n.client.Stage(t.Context(), q, nil)
			if err != nil || r.Failed == 0 || r.Hosts[0].Offline {
				t.Errorf("in an outage, %s takes the removed image for cached: %+v, %v", n.name, r, err)
			}
		}
	})
}

func TestQueuedJobDoesNotOutliveABan(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var isBanned atomic.Bool
		w := newWorld(t, 1<<20)
		nodes := w.mirrors(2, func(_ int, o *agent.Options) {
			o.Scheduler = func(string) bool { return true }
			o.Approve = func(context.Context, origin.Image, uint32) error {
				if isBanned.Load() {
					return sitepolicy.ErrRefused
				}
				return nil
			}
		})
		q := control.StageRequest{Job: "queued", Image: w.image, Ready: control.Mounted, UID: -1, NoMount: true, Announce: true, Hosts: []string{"n0", "n1"}}
		_, err := nodes[0].client.Stage(t.Context(), q, nil)
		w.must(err)
		time.Sleep(time.Minute)
		isBanned.Store(true)
		w.expectRemoval(nodes, w.image)
		q.Announce, q.Here = false, true
		for _, n := range nodes {
			r, err := n.client.Stage(t.Context(), q, nil)
			if err != nil || !strings.Contains(r.Hosts[0].Error, "policy.command") {
				t.Errorf("%s: %+v, %v", n.name, r, err)
			}
		}
	})
}

func (w *world) expectRemoval(nodes []*node, image string) {
	w.t.Helper()
	results, err := nodes[0].client.Remove(w.t.Context(), control.RemoveRequest{Images: []string{image, w.image + "-typo"}})
	w.must(err)
	for i, n := range nodes {
		if r := results[i]; len(r.Removed) != 1 || !slices.Equal(r.Matched, []string{image}) || n.store.Present(w.layers[0]) > 0 {
			w.t.Errorf("removing %s: %+v; %s has %d bytes", image, r, n.name, n.store.Present(w.layers[0]))
		}
	}
}

func TestShortLeasesImageCanBeRemoved(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 64<<20)
		w.index()
		nodes := w.mirrors(1, func(_ int, o *agent.Options) { o.FetchOn, o.Scheduler = false, func(string) bool { return true } })
		w.markBusy("job", nodes[0])
		img, leave := w.mustLease(nodes[0], noRoute{})
		w.must(img.Config().Blobs.ReadAt(t.Context(), w.layers[0], make([]byte, 1<<20), 0, ztoc.Demand))
		leave()
		time.Sleep(time.Minute)
		w.expectRemoval(nodes, w.image)
	})
}

func TestMirroredImageCanBeRemovedByItsTagAndIndex(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 1<<20)
		ref, err := name.ParseReference(w.direct, name.Insecure)
		w.must(err)
		img, err := remote.Image(ref, w.transport())
		w.must(err)
		index := mutate.AppendManifests(empty.Index, mutate.IndexAddendum{Add: img})
		w.must(remote.WriteIndex(ref, index, w.transport()))
		digest, err := index.Digest()
		w.must(err)
		nodes := w.mirrors(1, func(_ int, o *agent.Options) { o.Scheduler = func(string) bool { return true } })
		for _, image := range []string{w.image, digest.String()} {
			w.must(nodes[0].pull(t, w.image))
			time.Sleep(5 * time.Minute)
			w.expectRemoval(nodes, image)
		}
	})
}

func TestFailedStagesDataCanBeRemoved(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 16<<20)
		nodes := w.mirrors(1, func(_ int, o *agent.Options) { o.Scheduler = func(string) bool { return true } })
		w.proxy.SetRate(400_000)
		q := control.StageRequest{Job: "slow", Image: w.image, Ready: control.Complete, UID: -1, NoMount: true, Timeout: 10 * time.Second}
		r, err := nodes[0].client.Stage(t.Context(), q, nil)
		if err != nil || r.Failed == 0 || nodes[0].store.Present(w.layers[0]) == 0 {
			t.Fatalf("%+v, %v", r, err)
		}
		w.expectRemoval(nodes, w.image)
	})
}

func TestEvictedImagesTagIsRemoved(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 1<<20)
		nodes := w.mirrors(1, func(_ int, o *agent.Options) { o.Scheduler = func(string) bool { return true } })
		img, leave := w.mustLease(nodes[0], noRoute{})
		leave()
		time.Sleep(time.Minute)
		key := img.Resolved.Digest.Hex()
		w.must(os.Remove(filepath.Join(nodes[0].store.Dir(), "images", key)))
		_, err := nodes[0].client.Remove(t.Context(), control.RemoveRequest{Images: []string{w.image}})
		w.must(err)
		w.must(w.proxy.Down())
		if _, _, err := w.lease(nodes[0], control.StageRequest{Job: "next", Image: w.image, Pull: control.PullMissing}, noRoute{}); err == nil {
			t.Error("the removed version starts in an outage")
		}
	})
}

func TestIdleMountsImageIsRemovedAtOnce(t *testing.T) {
	w := newWorld(t, 1<<20)
	n := w.mountingNode(64<<20, time.Hour, func(o *agent.Options) { o.Scheduler = func(string) bool { return true } })
	w.mountAs(n, "job", w.image)
	w.unstage(n, "job")
	w.expectRemoval([]*node{n}, w.image)
}

func TestRunningLeaseIsStillListedAfterABanAndARestart(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 1<<20)
		n := w.start("n0", nil)
		img, _ := w.mustLease(n, noRoute{})
		n.stop()
		n = w.start("n0", func(o *agent.Options) {
			o.Approve = func(context.Context, origin.Image, uint32) error { return sitepolicy.ErrRefused }
			o.Scheduler = func(string) bool { return true }
		})
		if r, err := n.client.Remove(t.Context(), control.RemoveRequest{Images: []string{w.image}}); err != nil || len(r[0].InUse) != 1 {
			t.Errorf("a removal right after the restart: %+v, %v", r, err)
		}
		time.Sleep(time.Minute)
		if jobs := w.jobs(n); len(jobs) != 1 {
			t.Errorf("the jobs are %+v", jobs)
		}
		for _, image := range []string{w.image, img.Resolved.Ref.WithDigest(img.Resolved.Digest).String()} {
			if _, _, err := w.lease(n, control.StageRequest{Job: "job", Image: image}, noRoute{}); !sitepolicy.IsRefusal(err) {
				t.Errorf("a new start of %s: %v", image, err)
			}
		}
	})
}

func TestRefusalAnswersAllNodesOfAJob(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var asked atomic.Int32
		w := newWorld(t, 1<<20)
		nodes := w.swarm(3, func(_ int, o *agent.Options) {
			o.ExitCode = func(error) int { return control.CodeUnauthorized }
			o.PolicyName = func() string { return "policy" }
			o.Approve = func(context.Context, origin.Image, uint32) error { asked.Add(1); return sitepolicy.ErrRefused }
		})
		for _, n := range nodes {
			if r := w.stage(n, len(nodes), func(q *control.StageRequest) { q.Job, q.Here = "slurm-1", true }); r.Failed != 1 {
				t.Errorf("%s: %+v", n.name, r)
			}
			time.Sleep(time.Second)
		}
		if n := asked.Load(); n != 1 {
			t.Errorf("the policy was asked %d times", n)
		}
	})
}

func TestStepsOnDifferentNodesAskThePolicyOnce(t *testing.T) {
	for failures, verdict := range []error{nil, sitepolicy.ErrRefused} {
		inVirtualTime(t, func(t *testing.T) {
			var asked atomic.Int32
			w := newWorld(t, 1<<20)
			nodes := w.mirrors(5, func(i int, o *agent.Options) {
				o.Scheduler = func(string) bool { return true }
				if i < 3 { // the others have no policy, and must not decide
					o.ExitCode = func(error) int { return control.CodeUnauthorized }
					o.PolicyName = func() string { return "policy" }
					o.Approve = func(context.Context, origin.Image, uint32) error {
						asked.Add(1)
						time.Sleep(time.Second)
						return verdict
					}
				}
			})
			step := func(job int, n *node) {
				q := control.StageRequest{Job: fmt.Sprint("slurm-", job), Image: w.image, UID: -1, NoMount: true, Ready: control.Complete}
				if r, err := n.client.Stage(t.Context(), q, nil); err != nil || r.Failed != failures {
					t.Errorf("job %d on %s: %+v, %v", job, n.name, r, err)
				}
			}
			const jobs = 10
			for job := range jobs {
				var together sync.WaitGroup
				together.Go(func() { step(job, nodes[0]) })
				step(job, nodes[1])
				together.Wait()
				step(job, nodes[2])
			}
			if n := asked.Load(); n != jobs {
				t.Errorf("%d jobs asked the policy %d times", jobs, n)
			}
			_, err := nodes[0].client.Remove(t.Context(), control.RemoveRequest{Images: []string{w.image}, Nodes: []string{nodes[0].name}})
			w.must(err)
			time.Sleep(time.Minute)
			for job := range jobs {
				step(job, nodes[0])
			}
			if n := asked.Load(); n != 2*jobs {
				t.Errorf("after a removal, the policy has been asked %d times", n)
			}
			nodes[3].stop()
			nodes[4].stop()
			for job := range jobs {
				step(jobs+job, nodes[0])
			}
		})
	}
}

func TestBrokenPolicyIsAProblem(t *testing.T) {
	w := newWorld(t, 1<<20)
	n := w.start("n0", func(o *agent.Options) {
		o.Approve = func(ctx context.Context, img origin.Image, uid uint32) error {
			q := sitepolicy.About(img, uid)
			return q.Verdict(ctx, q.Ask(ctx, t.TempDir()+"/missing"))
		}
	})
	w.stage(n, 1, nil)
	status, err := n.client.Status(t.Context(), control.StatusRequest{})
	if err != nil || !strings.Contains(strings.Join(status.Node.Problems, "; "), "policy.command did not answer") {
		t.Errorf("%+v, %v", status.Node, err)
	}
}
