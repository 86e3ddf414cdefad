package catalog

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/source/userfile"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/progress"
	"github.com/muster-hpc/muster/agent/internal/swarm/ranges"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/stopwatch"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const (
	jobPeers     = 16 // nodes of the job that are asked on the off chance; they are all there is without gossip
	perKey       = 4  // holders that are asked about one directory key
	profilePeers = 8  // enough, because the ranks of a job read nearly the same
	fanOut       = 64
)

// A Job is what a Search needs to know about the request that it serves.
type Job struct {
	Hosts     []peer.Host
	Resolvers []peer.Host
	Platform  string
	Secret    map[string]string
	User      *userfile.User // the user whose permissions apply when an image file is read; nil if unknown
}

// A Search finds what the cluster has of one image. Failures are not errors: the registry remains.
type Search struct {
	c        *Catalog
	job      Job
	silent   *cluster.Health      // peers are waited for only once
	trustJob bool                 // see TrustJob
	paused   *stopwatch.Stopwatch // see Pause

	once      await.Once
	layers    []ztoc.BlobRef // of which this node lacks the data or the index
	answers   []answer[inventory]
	token     []byte
	confirmed []ztoc.Digest
}

// Search begins a search.
func (c *Catalog) Search(j Job) *Search {
	j.Hosts, j.Resolvers = c.Node.Others(j.Hosts[:min(len(j.Hosts), jobPeers)]), c.Node.Others(j.Resolvers)
	return &Search{c: c, job: j, silent: c.Node.Health.Scope(), paused: new(stopwatch.Stopwatch)}
}

// TrustJob makes one node of the job a quorum. What the search finds may then be used for that job only.
func (s *Search) TrustJob() { s.trustJob = true }

// Pause makes the search stop originWait while it asks peers, so that reports do not blame the registry for them. A wait for an earlier
// resolver's download still counts.
func (s *Search) Pause(originWait *stopwatch.Stopwatch) { s.paused = originWait }

func (s *Search) askingPeers() (done func()) {
	s.paused.Stop()
	return s.paused.Start
}

var errUnresponsive = errors.New("the node does not respond")

// askEarlier waits for an earlier resolver's download, for as long as that node responds. The wait counts as one for the origin.
func askEarlier[Q, A any](ctx context.Context, s *Search, h peer.Host, rpc peer.Question[Q, A], q Q) (none A, _ error) {
	if s.silent.Is(h.Name, cluster.Unresponsive) {
		return none, errUnresponsive
	}
	n := s.c.Node
	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watcher.Go(func() {
		for pause := n.Timeout / 100; await.Sleep(ctx, pause) == nil; pause = n.Timeout / 2 {
			resume := s.askingPeers()
			responds := n.Responds(ctx, h, n.Timeout)
			resume()
			if !responds && ctx.Err() == nil {
				s.silent.Mark(h.Name, cluster.Unresponsive)
				cancel()
			}
		}
	})
	return cluster.Ask(ctx, n, h, rpc, q)
}

// earlierPulls enters a download in the pull directory, and returns those that began before it.
func (s *Search) earlierPulls(ctx context.Context, id string, key ztoc.Digest) []cluster.Pull {
	defer s.askingPeers()()
	return s.c.Node.JoinPulls(ctx, new(cluster.Contacts), id, []ztoc.Digest{key})[key].Earlier
}

type answer[A any] struct {
	from  peer.Host
	value A
}

// poll asks holders and, with less patience, guesses. It returns at most one answer per node.
func poll[Q, A any](ctx context.Context, s *Search, holders, guesses []peer.Host, rpc peer.Question[Q, A], q Q) []answer[A] {
	return pollWith(ctx, s, holders, guesses, func(ctx context.Context, h peer.Host) (A, error) {
		return cluster.Ask(ctx, s.c.Node, h, rpc, q)
	})
}

func pollWith[A any](ctx context.Context, s *Search, holders, guesses []peer.Host, ask func(context.Context, peer.Host) (A, error)) []answer[A] {
	n, timeouts := s.c.Node, map[string]time.Duration{}
	var hosts []peer.Host
	for i, h := range slices.Concat(holders, guesses) {
		if timeouts[h.Name] > 0 || s.silent.Is(h.Name, cluster.Unresponsive, cluster.Quarantined) {
			continue
		}
		if hosts, timeouts[h.Name] = append(hosts, h), n.Timeout/3; i >= len(holders) {
			timeouts[h.Name] /= 10
		}
	}
	answers := cluster.FanOut(hosts, fanOut, func(h peer.Host) (none answer[A]) {
		ctx, cancel := n.WithGrace(ctx, timeouts[h.Name])
		defer cancel()
		value, err := ask(ctx, h)
		if err == nil {
			return answer[A]{h, value}
		}
		if errors.Is(context.Cause(ctx), context.DeadlineExceeded) && slices.Contains(holders, h) {
			s.silent.Mark(h.Name, cluster.Unresponsive)
		}
		return none
	})
	return slices.DeleteFunc(answers, func(a answer[A]) bool { return a.from.Name == "" })
}

// holders picks up to count random holders of each key, using few nodes in all.
func (s *Search) holders(ctx context.Context, count int, keys ...ztoc.Digest) (chosen []peer.Host) {
	for _, all := range s.c.Node.Holders(ctx, keys...) {
		rest := slices.DeleteFunc(slices.Clone(all), func(h peer.Host) bool { return slices.Contains(chosen, h) })
		rand.Shuffle(len(rest), func(i, j int) { rest[i], rest[j] = rest[j], rest[i] })
		missing := max(0, count-(len(all)-len(rest)))
		chosen = append(chosen, rest[:min(len(rest), missing)]...)
	}
	return chosen
}

// Image returns what an earlier job got for a registry's reference. The caller must verify it (origin.Replay).
func (s *Search) Image(ctx context.Context, ref origin.Reference) (origin.Image, bool) {
	if img, ok := s.c.images.Get(imageKey(ref, s.job.Platform)); ok || ref.IsLocal() {
		return img.Image, !ref.IsLocal()
	}
	return s.PublicImage(ctx, ref)
}

// PublicImage is like Image, but asks only peers, which have none for others unless the registry has served it anonymously.
func (s *Search) PublicImage(ctx context.Context, ref origin.Reference) (origin.Image, bool) {
	defer s.askingPeers()()
	key := imageKey(ref, s.job.Platform)
	for _, a := range poll(ctx, s, s.holders(ctx, 2, key), nil, imageRPC, key) {
		img, err := image.DecodeImage(s.blob(ctx, a.value, image.MaxResolved, a.from), ref, s.job.Platform)
		if err == nil {
			return img, true
		}
	}
	return origin.Image{}, false
}

// blob returns the verified content of a small blob from the first peer that delivers it, or nil.
func (s *Search) blob(ctx context.Context, ref ztoc.BlobRef, limit int64, from ...peer.Host) []byte {
	ctx, cancel := s.c.Node.WithGrace(ctx, s.c.Node.Timeout/3)
	defer cancel()
	b, _ := s.reader(s.token).Blob(ctx, ref, limit, from...)
	return b
}

// reader returns a range reader that presents an access token. No job accounts for its bytes: there is none yet.
func (s *Search) reader(token []byte) *ranges.Client {
	hello := peer.Hello{Grant: token, Priority: ztoc.Prefetch}
	return &ranges.Client{Node: s.c.Node, Hello: hello, Health: s.silent, Progress: new(progress.Tracker)}
}

// Locate asks who has the image's layers and indexes. Only the first call has an effect.
func (s *Search) Locate(ctx context.Context, img origin.Image, unindexed []origin.Descriptor) {
	s.once.Do(func() {
		var keys []ztoc.Digest
		for _, l := range img.Layers {
			if slices.ContainsFunc(unindexed, func(u origin.Descriptor) bool { return u.Digest == l.Digest }) {
				keys = append(keys, indexKey(l.Digest))
			} else if s.c.Cache.IsComplete(l.Ref()) {
				continue
			}
			s.layers, keys = append(s.layers, l.Ref()), append(keys, l.Digest)
		}
		s.answers = s.inventory(ctx, img, keys, inventoryRequest{Layers: s.layers})
	})
}

// inventory asks the holders of some keys and the job's nodes, and again with an access token if they require one.
func (s *Search) inventory(ctx context.Context, img origin.Image, keys []ztoc.Digest, q inventoryRequest) []answer[inventory] {
	q.Token = s.token
	answers := poll(ctx, s, s.holders(ctx, perKey, keys...), s.job.Hosts, inventoryRPC, q)
	if s.token != nil || img.Ref.IsLocal() || !slices.ContainsFunc(answers, func(a answer[inventory]) bool { return a.value.Withheld }) {
		return answers
	}
	var answered []peer.Host
	for _, a := range answers {
		answered = append(answered, a.from)
	}
	s.token = s.Authorize(ctx, img, answered)
	if s.token == nil {
		return answers
	}
	q.Token = s.token
	return poll(ctx, s, answered, nil, inventoryRPC, q)
}

// Token returns an access token for this node, if holders required one.
func (s *Search) Token() []byte { return s.token }

// IsSlow reports whether a node was slow in a recent job.
func (s *Search) IsSlow(node string) bool {
	return s.c.Node.IsSlow(node) ||
		slices.ContainsFunc(s.answers, func(a answer[inventory]) bool { return a.value.Slow && a.from.Name == node })
}

// SmallLayer returns a holder's copy of a layer that the resolver would pull whole, or nil.
func (s *Search) SmallLayer(ctx context.Context, d ztoc.Digest) []byte {
	defer s.askingPeers()()
	i := slices.IndexFunc(s.layers, func(l ztoc.BlobRef) bool { return l.Digest == d && l.Size < image.WholeBelow })
	if i < 0 {
		return nil
	}
	var holders []peer.Host
	for _, a := range s.answers {
		if slices.Contains(a.value.Complete, d) {
			holders = append(holders, a.from)
		}
	}
	return s.blob(ctx, s.layers[i], image.WholeBelow, holders...)
}

// Profile merges the local startup profile with those of nodes that have mounted the image.
func (s *Search) Profile(ctx context.Context, found *image.Surveyed) []byte {
	if found.Start == "" {
		return found.Profile
	}
	profiles := [][]byte{found.Profile}
	for _, a := range poll(ctx, s, s.holders(ctx, profilePeers, profileKey(found.Start)), s.job.Hosts, profileRPC, found.Start) {
		profiles = append(profiles, a.value)
	}
	return image.MergeProfiles(profiles)
}
