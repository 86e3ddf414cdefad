package agent_test

import (
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/remote"

	"github.com/muster-hpc/muster/ztoc"
)

// A tagLog knows when each job was submitted, and when the tag ceased to mean each of its versions.
type tagLog struct {
	mu        sync.Mutex
	submitted map[string]time.Time
	replaced  map[ztoc.Digest]time.Time
}

// submissionOf names the submission that a job belongs to: a requeued job and an array's elements have only one.
func submissionOf(job string) string {
	array, _, _ := strings.Cut(job, "_")
	return array
}

func (l *tagLog) submit(job string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := l.submitted[submissionOf(job)]; !ok {
		l.submitted[submissionOf(job)] = time.Now()
	}
}

func (l *tagLog) replace(version ztoc.Digest) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.replaced[version] = time.Now()
}

func (l *tagLog) wasReplacedBefore(job string, version ztoc.Digest) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	at, ok := l.replaced[version]
	return ok && at.Before(l.submitted[submissionOf(job)])
}

// expectNamedVersion checks that the tag had a version at some time since the job's submission. No fault excuses another.
func (h *history) expectNamedVersion(job, node string, version ztoc.Digest) {
	if h.tag.wasReplacedBefore(job, version) {
		h.t.Errorf("FAILED: %s runs an outdated version on %s: %s", job, node, version)
	}
}

// tagMove returns an event that pushes another manifest with the same layers. That is not a fault, and excuses nothing.
func (h *history) tagMove() func(dice) {
	ref, err := name.ParseReference(h.direct, name.Insecure)
	h.must(err)
	img, err := remote.Image(ref, h.transport())
	h.must(err)
	first, err := img.Digest()
	h.must(err)
	return func(dice) {
		err := remote.Put(ref, mutate.Annotations(img, map[string]string{"version": "2"}).(v1.Image), h.transport())
		if err != nil {
			h.t.Errorf("FAILED: moving the tag: %v", err)
		}
		h.tag.replace(ztoc.Digest(fmt.Sprint(first)))
		h.logf("the tag has moved")
	}
}
