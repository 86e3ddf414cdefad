package resolve

import (
	"cmp"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/ztoc"
)

// IndexTrust returns which published indexes a request may use. It is never image.TrustByName.
func (r *Resolver) IndexTrust(q Request) image.IndexTrust {
	isPolicySet := r.PolicyName == nil || r.PolicyName() != ""
	site := image.TrustSettings{Self: r.TrustsSelf, Attached: r.TrustAttached, HasPolicy: r.Approve != nil && isPolicySet}.Trust()
	switch {
	case q.BuiltIndexes:
		return image.TrustBuilt
	case site == image.TrustByName && q.TrustAttached:
		return image.TrustAttached
	}
	return site.For(q.ref())
}

// usersIndexes names the job scope in which RecordUse keeps the indexes of a version of q's image.
func (r *Resolver) usersIndexes(q Request, manifest ztoc.Digest) string {
	name, trust := r.usersTag(q).Key, r.IndexTrust(q)
	if trust == image.TrustAttached {
		return name
	}
	return trust.Key(name + " " + string(cmp.Or(q.ref().Digest, manifest)))
}
