package containerd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/containerd/client"
	"github.com/muster-hpc/muster/agent/internal/swarm"
	"github.com/muster-hpc/muster/agent/internal/swarm/authz"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/snapshotter"
	"github.com/muster-hpc/muster/internal/await"
)

const (
	// resumeInterval separates the attempts to resume a download that has failed.
	resumeInterval = time.Minute
	// startTimeout is how long a container waits for a download without credentials to resume, or for a layer to be verified.
	// containerd's garbage collector waits with it, and all other containers for that.
	startTimeout = 10 * time.Second
	// listInterval is how often containerd's images are listed for one that stays unreadable.
	listInterval = 10 * time.Second
	// maxWithdrawals is how many the status remembers.
	maxWithdrawals = 100
)

// A supervisor sees to it that the images which containerd lists can be read. It resumes their downloads, and withdraws
// those that the registry refuses or that have a wrong diff ID, so that kubelet pulls them again.
type supervisor struct {
	images
	states map[string]*imageState // used only by check

	mu          sync.Mutex
	withdrawals []control.WithdrawnImage
}

type imageState struct {
	resumed   time.Time
	listed    time.Time
	withdrawn bool // for the present fault
	failure   string
}

// A fault makes an image unreadable from one of its layers upwards.
type fault struct {
	image   string
	layer   int
	cause   error
	refused *swarm.Job          // whose download has stopped; nil for a wrong diff ID
	layers  []origin.Descriptor // of that job
}

func (f *fault) affects(t snapshotter.Tree) bool {
	return t.Image == f.image && (t.Layers == 0 || t.Layers > f.layer)
}

// check looks at every image once.
func (s *supervisor) check(ctx context.Context) {
	states, unreadable := map[string]*imageState{}, 0
	list := sync.OnceValues(func() ([]client.Image, error) { return s.containerd.LazyImages(ctx) })
	for _, r := range s.pins.records() {
		state, known := s.states[r.Name]
		if !known {
			state = new(imageState)
			s.resumeAfterBoot(ctx, r)
		}
		states[r.Name] = state
		f := s.findFault(r, state)
		if f == nil {
			*state = imageState{resumed: state.resumed}
			continue
		}
		unreadable++
		err := s.withdraw(ctx, f, state, list)
		if err != nil && err.Error() != state.failure && ctx.Err() == nil {
			state.failure = err.Error()
			s.Log.Warn("cannot remove an unreadable image from containerd yet", "image", r.Name, "fault", f.cause, "cause", err)
		}
	}
	s.states = states
	s.Swarm.Log.UnreadableImages.Set(float64(unreadable))
}

// resumeAfterBoot continues the download of an image that has no job, without waiting for a container to miss its bytes.
func (s *supervisor) resumeAfterBoot(ctx context.Context, r pinRecord) {
	if !r.Mounted || r.Layers > 0 || len(s.jobs(r.Name)) > 0 || s.firstIncomplete(r.image) < 0 {
		return
	}
	q := s.request(snapshotter.Tree{Image: r.Name})
	if !hasLogin(q) { // peers ask for proof of access before the registry can refuse
		q.Secret, _ = s.Swarm.FreshSecret(ctx, q) // the job tries again, and reports an error
	}
	s.resume(q)
}

func (c images) firstIncomplete(img origin.Image) int {
	return slices.IndexFunc(img.Layers, func(l origin.Descriptor) bool { return c.Store.Present(l.Ref()) < l.Size })
}

// findFault returns why an image is unreadable, or nil. It resumes a download that an outage, a full disk or a loss of
// cached data has left incomplete.
func (s *supervisor) findFault(r pinRecord, state *imageState) *fault {
	if layer, err := s.diffIDs.firstWrong(r.pinned()); err != nil {
		return &fault{image: r.Name, layer: layer, cause: err}
	}
	if !r.Mounted { // its pull has not ended, and reports its own failure
		return nil
	}
	for _, j := range s.jobs(r.Name) {
		cause, finished := j.Stalled(), await.Closed(j.Finished())
		if cause == nil && !finished || isSettled(j) || j.Context().Err() != nil { // the last: it is being ended or suspended
			continue
		}
		img := r.image.Lowest(j.Request().Layers)
		layer := s.firstIncomplete(img)
		if layer < 0 {
			continue
		}
		// A 404 is retried too, since a proxy may answer it for a registry that is restarting. A refused password is not.
		code := j.Progress.State().Code
		unauthorized := errors.Is(cause, origin.ErrUnauthorized) || code == control.CodeUnauthorized
		if finished && !unauthorized && time.Since(state.resumed) > resumeInterval {
			state.resumed = time.Now()
			s.retry(j, j.Request().Secret)
		}
		if isRefusal(cause, code) {
			cause = fmt.Errorf("it cannot be completed: %w", cause)
			return &fault{image: r.Name, layer: layer, cause: cause, refused: j, layers: img.Layers}
		}
	}
	return nil
}

// checkResumable keeps a container from starting on an incomplete image whose credentials were lost in a reboot. It would
// run with read errors, and kubelet would never pull again. A registry that is slow or down does not stop it.
func (c images) checkResumable(ctx context.Context, j *swarm.Job) error {
	for began := time.Now(); time.Since(began) < startTimeout; {
		q, received := j.Request(), j.Progress.State().Bytes
		if !q.Pulled || hasLogin(q) || received.Origin+received.Peer > 0 || j.HasFiles() ||
			c.firstIncomplete(c.pins.get(q.Image).image.Lowest(q.Layers)) < 0 {
			return nil
		}
		if err := await.Sleep(ctx, blob.PollInterval); err != nil {
			return err
		}
	}
	if cause := j.Stalled(); errors.Is(cause, origin.ErrUnauthorized) {
		return fmt.Errorf("it is incomplete, and has to be pulled again with credentials: %w", cause)
	}
	return nil
}

// isRefusal reports whether waiting would not help. code is that of a failed job, whose cause may come from a seed.
func isRefusal(cause error, code int) bool {
	return cause != nil && (authz.Refused(cause) || code == control.CodeUnauthorized || code == control.CodeNotFound)
}

// withdraw removes the images with a fault from containerd. Containers keep their snapshots, so the fault can outlast
// that, and a new pull then finds the same snapshots.
func (s *supervisor) withdraw(ctx context.Context, f *fault, state *imageState, list func() ([]client.Image, error)) error {
	if f.refused == nil {
		s.unmountWrong(f)
	}
	if time.Since(state.listed) < listInterval || f.refused != nil && f.refused.Stalled() == nil { // it is being retried
		return nil
	}
	all, err := list()
	if err != nil {
		return err
	}
	state.listed = time.Now()
	// An image with a lazy snapshot of its own on top shows the right files, but keeps the wrong snapshots from removal.
	withChildren := f.refused == nil && !state.withdrawn
	affected := slices.DeleteFunc(slices.Clone(all), func(img client.Image) bool {
		return !f.affects(img.Lazy[0]) && !(withChildren && slices.ContainsFunc(img.Lazy, f.affects))
	})
	if f.refused != nil && f.refused.Stalled() == nil { // it was renewed meanwhile
		return nil
	}
	if f.refused != nil && state.withdrawn && len(affected) > 0 { // the registry has accepted a new pull
		state.withdrawn = false
		s.retry(f.refused, f.refused.Request().Secret)
		for _, img := range affected { // the refused job stops at its first error, which may be in a layer that they lack
			s.resumeTree(img.Lazy[0])
		}
		return nil
	}
	if f.refused != nil {
		s.refusals.add(*f)
	}
	for _, img := range affected {
		if err := s.containerd.Remove(ctx, img); err != nil {
			return err
		}
		state.withdrawn = true
		s.record(img, f.cause)
	}
	return nil
}

// resumeTree retries the job of a tree, or starts one.
func (s *supervisor) resumeTree(tree snapshotter.Tree) {
	for _, j := range s.jobs(tree.Image) {
		if q := j.Request(); q.Layers == tree.Layers {
			s.retry(j, q.Secret)
			return
		}
	}
	s.resume(s.request(tree))
}

// unmountWrong gives running containers errors in place of another image's files.
func (s *supervisor) unmountWrong(f *fault) {
	for _, j := range s.jobs(f.image) {
		if q := j.Request(); q.NoMount || !f.affects(snapshotter.Tree{Image: f.image, Layers: q.Layers}) {
			continue
		}
		if err := s.Swarm.End(j); err != nil {
			s.Log.Error("cannot unmount an image with a wrong diff ID", "image", f.image, "cause", err)
		}
	}
}

func (s *supervisor) record(img client.Image, cause error) {
	reason := cause.Error()
	if e, ok := errors.AsType[*origin.Error](cause); ok { // its remedy, such as a login, is for a user's own pull
		reason = strings.TrimSuffix(reason, "; "+e.Next)
	}
	s.Log.Warn("removed an image from containerd, so that it is pulled again", "image", img.Names[0], "cause", reason)
	s.Swarm.Log.Audit("image-withdrawn", "image", img.Names[0], "namespace", img.Namespace, "cause", reason)
	s.Swarm.Log.WithdrawnImages.Inc()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.withdrawals = append(s.withdrawals, control.WithdrawnImage{Image: img.Names[0], Reason: reason, Time: time.Now()})
	s.withdrawals = s.withdrawals[max(0, len(s.withdrawals)-maxWithdrawals):]
}

func (s *supervisor) withdrawn() []control.WithdrawnImage {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.withdrawals)
}
