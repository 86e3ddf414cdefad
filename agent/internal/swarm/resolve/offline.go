package resolve

import (
	"fmt"
	"io"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// Each job has its own resolver, so the node that last heard from the registry is seldom the one that resolves during
// an outage. Every node therefore records which image each user's last job got for a reference. That record rests on
// another node's assertion: it only lets the same user run the same image again, and never yields a signed token.

func lastUseKey(q Request) string {
	ref, _ := origin.ParseReference(q.Image) // validated with the request
	return store.Key(fmt.Sprintf("last used by uid %d: %s %s", q.UID, ref, q.Platform))
}

// recordUse notes the image of a job whose resolver has signed that the registry accepted the user.
func (r *Resolver) recordUse(q Request, p *Plan, img origin.Image) {
	if img.Ref.IsLocal() || r.lastUsed(q) == img.Digest {
		return
	}
	if signer, _ := r.Authz.SignerOf(p.Spec); signer == "" {
		return
	}
	if err := r.Image.Store.PutBytes(store.KindRef, lastUseKey(q), []byte(img.Digest)); err != nil {
		r.Node.Log.Debug("cannot record the job's image", "job", q.Job, "cause", err)
	}
}

// lastUsed returns the manifest digest that recordUse noted, or "".
func (r *Resolver) lastUsed(q Request) ztoc.Digest {
	f, err := r.Image.Store.Get(store.KindRef, lastUseKey(q))
	if err != nil {
		return ""
	}
	defer f.Close()
	b, _ := io.ReadAll(io.LimitReader(f, 128))
	d, _ := ztoc.ParseDigest(string(b))
	return d
}

// usableOffline reports whether the user may have a cached image without the registry's confirmation.
func (r *Resolver) usableOffline(q Request, img origin.Image) bool {
	return q.UID == 0 || r.Authz.ImageAllowed(pinned(img), q.UID) || r.lastUsed(q) == img.Digest
}

// imageOptions are the node's options with what lets q fall back on the cache.
func (r *Resolver) imageOptions(q Request) image.Options {
	o := r.Image
	o.LastDigest = r.lastUsed(q)
	o.UsableOffline = func(img origin.Image) bool { return r.usableOffline(q, img) }
	return o
}
