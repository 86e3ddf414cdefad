package agent_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/ztoc"
)

// requeueDelay is how long Slurm waits before it starts a requeued job.
const requeueDelay = 2 * time.Minute

// schedulingDelay is the least time between the end of an array's element and the start of the next.
const schedulingDelay = 100 * time.Millisecond

func (h *history) request(job string, nodes []string) control.StageRequest {
	h.tag.submit(job)
	q := control.StageRequest{Job: job, Image: h.image, UID: -1, Here: true, Ready: control.Complete}
	for _, name := range nodes {
		q.Hosts = append(q.Hosts, name+"="+h.node(name).agent.Addr())
	}
	return q
}

// batchJob is a scheduler's job with prologs and epilogs. It may be announced, cancelled, and requeued on other nodes.
func (h *history) batchJob(d dice, job string) {
	announced, ready := d.oneIn(2), oneOf(d, control.Mounted, control.Warm, control.Complete)
	for run := range oneOf(d, 1, 1, 2) {
		if run > 0 {
			time.Sleep(requeueDelay)
		}
		nodes := d.someNodes()
		q := h.request(job, nodes)
		q.Ready = ready
		h.logf("%s starts on %v, until %s; announced: %v", job, nodes, ready, announced)
		if announced {
			h.announceJob(q)
		}
		switch {
		case run == 0 && d.oneIn(2):
			h.runAndCancel(d, q, nodes)
		case d.oneIn(2):
			h.runWithoutSteps(d, q, nodes)
		default:
			h.runToCompletion(d, q, nodes, dice.delay)
		}
	}
}

// runToCompletion runs each node's prolog and task, and then the epilogs. It returns the version of the image, if any node has got it.
func (h *history) runToCompletion(d dice, q control.StageRequest, nodes []string, delay func(dice) time.Duration) []ztoc.Digest {
	began := time.Now()
	var versions versionSet
	d.onEach(nodes, func(d dice, name string) {
		time.Sleep(delay(d))
		version, err := h.prolog(h.t.Context(), name, q)
		if err == nil {
			versions.add(version)
			err = h.task(name, q.Job)
		}
		if err != nil {
			h.failUnlessFault(began, "%s on %s: %v", q.Job, name, err)
		}
	})
	h.expectOneVersion(began, q.Job, &versions)
	h.withdrawJob(q.Job)
	d.onEach(nodes, func(d dice, name string) {
		time.Sleep(delay(d))
		h.epilog(name, q.Job)
	})
	return versions.list()
}

// runWithoutSteps is a batch script that starts no step. Without PrologFlags=Alloc, only its first node runs the prolog, so the others
// know the job only from their peers. All run the epilog.
func (h *history) runWithoutSteps(d dice, q control.StageRequest, nodes []string) {
	began := time.Now()
	_, err := h.prolog(h.t.Context(), nodes[0], q)
	if err == nil {
		err = h.task(nodes[0], q.Job)
	}
	if err != nil {
		h.failUnlessFault(began, "%s on %s: %v", q.Job, nodes[0], err)
	}
	time.Sleep(d.delay())
	h.withdrawJob(q.Job)
	d.onEach(nodes, func(d dice, name string) {
		time.Sleep(d.delay())
		h.epilog(name, q.Job)
		h.expectStaysEnded(began, name, q.Job)
	})
}

// runAndCancel cancels a job at a random time. Each node learns of that late, so its prolog may follow another node's epilog. Some
// nodes run only the epilog, and some run neither.
func (h *history) runAndCancel(d dice, q control.StageRequest, nodes []string) {
	began, runtime := time.Now(), d.delay()
	var controller sync.WaitGroup
	defer controller.Wait()
	controller.Go(func() {
		time.Sleep(runtime)
		h.logf("%s is cancelled", q.Job)
		if !h.cached.Load() {
			h.interrupted.Store(true)
		}
		h.withdrawJob(q.Job)
	})
	d.onEach(nodes, func(d dice, name string) {
		if d.oneIn(4) {
			return
		}
		if d.oneIn(3) {
			time.Sleep(runtime + d.delay())
			h.epilog(name, q.Job)
			h.expectStaysEnded(began, name, q.Job)
			return
		}
		start := d.delay()
		ctx, cancel := context.WithTimeout(h.t.Context(), max(start, runtime)+d.delay()+time.Millisecond)
		defer cancel()
		time.Sleep(start)
		_, err := h.prolog(ctx, name, q)
		if err != nil && time.Since(began) < runtime {
			h.failUnlessFault(began, "%s on %s: %v", q.Job, name, err)
		}
		<-ctx.Done()
		h.epilog(name, q.Job)
		h.expectStaysEnded(began, name, q.Job)
	})
}

// expectStaysEnded watches a node for most of the minute in which it must refuse a job whose epilog it has run.
func (h *history) expectStaysEnded(began time.Time, name, job string) {
	for range 50 {
		if h.node(name).agent.HasJob(agent.OrderID(job, h.image)) {
			h.failUnlessFault(began, "%s is on %s after its epilog", job, name)
			return
		}
		time.Sleep(time.Second)
	}
}

// arrayJob runs single-node jobs, together or in turn. They must all get one version of the image.
func (h *history) arrayJob(d dice, array string) {
	began := time.Now()
	var versions versionSet
	runElement := func(d dice, name string) {
		time.Sleep(schedulingDelay + d.delay())
		q := h.request(array+"_"+name, []string{name})
		q.Array = array
		versions.add(h.runToCompletion(d, q, []string{name}, func(dice) time.Duration { return 0 })...)
	}
	nodes, concurrent := d.someNodes(), oneOf(d, 1, 1, len(computeNodes))
	for group := range slices.Chunk(nodes, concurrent) {
		d.onEach(group, runElement)
	}
	h.expectOneVersion(began, array, &versions)
}

// leasedStep is 'muster run' in a job step. Some of its nodes may run no task, and the tasks exit only when all have read the image.
func (h *history) leasedStep(d dice, job string) {
	began, nodes := time.Now(), d.someNodes()
	q, tasks := h.request(job, nodes), nodes[:1+d.IntN(len(nodes))]
	h.logf("%s is a step on %v", job, nodes)
	var versions versionSet
	var reading sync.WaitGroup
	reading.Add(len(tasks))
	d.onEach(tasks, func(d dice, name string) {
		time.Sleep(d.delay())
		h.logf("%s: lease on %s", job, name)
		img, leave, err := h.lease(h.node(name), q, h.repositoryOn(name))
		if err == nil {
			defer leave()
			versions.add(img.Resolved.Digest)
			h.expectNamedVersion(job, name, img.Resolved.Digest)
			err = h.readLayers(img)
		}
		if errors.Is(err, ztoc.ErrMismatch) {
			h.t.Errorf("FAILED: %s has read wrong bytes on %s", job, name)
		} else if err != nil {
			h.failUnlessFault(began, "%s on %s: %v", job, name, err)
		}
		reading.Done()
		reading.Wait()
		time.Sleep(d.delay())
		h.logf("%s: exit on %s", job, name)
	})
	h.expectOneVersion(began, job, &versions)
}

func (h *history) announceJob(q control.StageRequest) {
	began := time.Now()
	q.Announce, q.Here = true, false
	_, err := h.node(controllerNode).client.Stage(h.t.Context(), q, nil)
	if err != nil {
		h.failUnlessFault(began, "announcing %s: %v", q.Job, err)
	}
}

// withdrawJob has no effect on a job that was not announced.
func (h *history) withdrawJob(job string) {
	began := time.Now()
	_, err := h.node(controllerNode).client.Unstage(h.t.Context(), control.UnstageRequest{Job: job, Announced: true, Over: true})
	if err != nil {
		h.failUnlessFault(began, "withdrawing %s: %v", job, err)
	}
}

func (h *history) prolog(ctx context.Context, name string, q control.StageRequest) (version ztoc.Digest, _ error) {
	h.logf("%s: prolog on %s", q.Job, name)
	r, err := h.node(name).client.Stage(ctx, q, nil)
	if err != nil {
		return "", err
	}
	if r.Failed > 0 {
		return "", errors.New(r.Hosts[0].Error)
	}
	h.logf("%s: ready on %s, with %+v", q.Job, name, r.Hosts[0].Bytes)
	h.expectNamedVersion(q.Job, name, r.Digest)
	if q.Ready == control.Complete {
		h.checks.Go(func() { h.expectListedSoon(name) })
	}
	return r.Digest, nil
}

// task reads the layer through the agent, as a mount does. No fault excuses wrong bytes.
func (h *history) task(name, job string) error {
	l := h.layers[0]
	q := control.ReadRequest{Job: agent.OrderID(job, h.image), Blob: l, Range: ztoc.Range{End: l.Size}}
	body, err := h.node(name).client.Read(h.t.Context(), q)
	if err != nil {
		return err
	}
	got := make([]byte, l.Size)
	_, err = io.ReadFull(body, got)
	body.Close()
	if err != nil {
		return err
	}
	if !bytes.Equal(got, h.content) {
		h.t.Errorf("FAILED: %s has read wrong bytes on %s", job, name)
	}
	h.cached.Store(true)
	return nil
}

func (h *history) epilog(name, job string) {
	h.logf("%s: epilog on %s", job, name)
	began := time.Now()
	_, err := h.node(name).client.Unstage(h.t.Context(), control.UnstageRequest{Job: job, Here: true, Over: true})
	refusal, refused := errors.AsType[*control.Error](err)
	hadNoJob := refused && refusal.Code == control.CodeNotFound
	if err != nil && !hadNoJob {
		h.failUnlessFault(began, "epilog of %s on %s: %v", job, name, err)
	}
}

func (h *history) expectOneVersion(began time.Time, job string, versions *versionSet) {
	if got := versions.list(); len(got) > 1 {
		h.failUnlessFault(began, "%s has the versions %v", job, got)
	}
}

// A versionSet collects the manifest digests that the nodes of a job have got.
type versionSet struct {
	mu      sync.Mutex
	digests []ztoc.Digest
}

func (s *versionSet) add(digests ...ztoc.Digest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.digests = append(s.digests, digests...)
}

func (s *versionSet) list() []ztoc.Digest {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Compact(slices.Sorted(slices.Values(s.digests)))
}
