package authz

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/internal/swarm/blob"
	"github.com/muster-hpc/muster/ztoc"
)

// admissionTTL is how long a mirror client's passed challenge is valid.
const admissionTTL = 5 * time.Minute

// A Lease registers a job or a mirror pull as a writer of a blob. When leases overlap, none is the sole writer: one
// that fetches nothing could otherwise collect what another fetches.
type Lease struct {
	z        *Authorizer
	blob     *blob.Handle
	registry string
	sole     atomic.Bool // all cached bytes came through this lease; only ever cleared once registered
}

// Begin registers a writer of bytes from a registry. Call Flush before writing and End afterwards.
func (z *Authorizer) Begin(h *blob.Handle, registry string) *Lease {
	l := &Lease{z: z, blob: h, registry: registry}
	l.register(l.prepare)
	z.sources.restore(h.Ref)
	return l
}

// register adds the lease to the blob's writers. isSole runs under the lock and learns whether there are others.
func (l *Lease) register(isSole func(shared bool) bool) {
	z, d := l.z, l.blob.Ref.Digest
	z.mu.Lock()
	defer z.mu.Unlock()
	l.sole.Store(isSole(z.share(d)))
	z.writers[d] = append(z.writers[d], l)
}

// share tells a blob's writers about another one, and reports whether there are any. The caller holds z.mu.
func (z *Authorizer) share(d ztoc.Digest) bool {
	for _, l := range z.writers[d] {
		l.sole.Store(false)
	}
	return len(z.writers[d]) > 0
}

// prepare records the provenance of what is to come, after discarding an unused partial blob from elsewhere.
func (l *Lease) prepare(shared bool) (alone bool) {
	h := l.blob
	if !shared && h.Present() > 0 && !h.Complete() && !l.z.covers(l.registry, h.Ref) {
		h.Drop(h.Whole())
	}
	if alone = !shared && h.Present() == 0; alone || !h.Complete() {
		l.z.sources.write(h.Ref, l.registry, alone)
	}
	return alone
}

// End unregisters the writer. It may be called more than once.
func (l *Lease) End() {
	z, d := l.z, l.blob.Ref.Digest
	z.mu.Lock()
	defer z.mu.Unlock()
	if z.writers[d] = slices.DeleteFunc(z.writers[d], func(o *Lease) bool { return o == l }); len(z.writers[d]) == 0 {
		delete(z.writers, d)
	}
}

// Flush stores provenance records. They must precede their bytes, or a crash would leave those misattributed.
func (z *Authorizer) Flush() { z.sources.save() }

// NoteWrite records a write without a lease: the resolver pulls small layers before the job has a plan.
func (z *Authorizer) NoteWrite(d ztoc.Digest, registry string) {
	ref, ok := z.cache.Store.Find(d)
	if !ok {
		return
	}
	if h, err := z.cache.Open(ref); err == nil {
		defer h.Close()
		z.mu.Lock()
		if shared := z.share(d); !h.Complete() {
			z.sources.write(ref, registry, !shared && h.Present() == 0)
		}
		z.mu.Unlock()
		z.Flush()
	}
}

// Verified records that the blob matched its digest.
func (l *Lease) Verified() {
	l.z.sources.verified(l.blob.Ref)
	l.blob.MarkVerified()
}

// Publish marks a verified, anonymously fetched blob as public, provided that this lease fetched all of it.
func (l *Lease) Publish() {
	if l.sole.Load() {
		l.z.MarkPublic(l.blob.Ref.Digest)
	}
}

// A Client is a repository opened with a user's credentials.
type Client struct {
	fetch.Origin
	ID        string // identifies repository and credentials
	Anonymous bool
}

type admission struct {
	client string
	blob   ztoc.Digest
}

// Admitted reports whether the lease's client is already known to have access to the cached bytes.
func (l *Lease) Admitted(c Client) bool {
	d := l.blob.Ref.Digest
	return l.sole.Load() || l.z.admitted.Has(admission{c.ID, d}) || l.z.IsPublic(d)
}

// Admit decides whether the lease's client may read the cached bytes. It does not wait for any to arrive, because two
// pulls that start together would wait for each other.
func (l *Lease) Admit(ctx context.Context, c Client) error {
	if l.Admitted(c) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, l.z.node.Timeout)
	defer cancel()
	err := l.challenge(ctx, c)
	if err == nil {
		l.z.admitted.Put(admission{c.ID, l.blob.Ref.Digest}, true, admissionTTL)
	}
	return err
}

func (l *Lease) challenge(ctx context.Context, c Client) error {
	err := l.z.challenge(ctx, l.blob, l.registry, c)
	if err == nil && c.Anonymous && slices.Contains(l.z.sources.of(l.blob.Ref), l.registry) {
		l.z.MarkPublic(l.blob.Ref.Digest)
	}
	return err
}
