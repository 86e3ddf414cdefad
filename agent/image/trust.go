package image

import (
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
)

// An IndexTrust says which published layer indexes may decide what a mount shows. Higher values are stricter. Indexes that nodes
// have built are always allowed.
type IndexTrust int

// The values of IndexTrust. The agent's socket carries them as numbers.
const (
	TrustByName   IndexTrust = iota // TrustCovered for an image that is named by its digest, and otherwise TrustAttached
	TrustAttached                   // any index in the image's repository
	TrustCovered                    // an index that the image's digest covers, or one from Options.IndexLocation
	TrustBuilt                      // none
)

// For resolves TrustByName for the name that the user has given. Call it before pinning a tag to a digest.
func (t IndexTrust) For(named origin.Reference) IndexTrust {
	switch {
	case t != TrustByName:
		return t
	case named.Digest != "":
		return TrustCovered
	}
	return TrustAttached
}

// Allows reports whether a mount may use a listed index. t must not be TrustByName.
func (t IndexTrust) Allows(x ListedIndex) bool {
	return t == TrustAttached || t == TrustCovered && x.Version != "v1"
}

// Key qualifies the name of a record whose content depends on the indexes that t allows. t must not be TrustByName.
func (t IndexTrust) Key(name string) string {
	switch t {
	case TrustCovered:
		return name + " with covered indexes"
	case TrustBuilt:
		return name + " with built indexes"
	}
	return name
}

// Scope returns where the published indexes of an image are cached. Nothing is cached there for TrustBuilt.
func (t IndexTrust) Scope(img origin.Image) layerindex.Scope {
	if t.For(img.Ref) == TrustAttached {
		return layerindex.Repository(img.Ref)
	}
	return layerindex.Covered(img)
}

// TrustSettings are the settings from which an IndexTrust follows.
type TrustSettings struct {
	Self      bool // index.trust is self
	Attached  bool // index.trust-attached
	HasPolicy bool // policy.command approves digests
}

// Trust returns TrustByName unless the settings apply one rule to all names.
func (s TrustSettings) Trust() IndexTrust {
	switch {
	case s.Self:
		return TrustBuilt
	case s.Attached:
		return TrustAttached
	case s.HasPolicy:
		return TrustCovered
	}
	return TrustByName
}

// scopes lists where the indexes of an image are looked for, the most trusted first.
func (o Options) scopes(img origin.Image) []layerindex.Scope {
	switch {
	case o.Verified:
		return scopesOf("")
	case o.Trust == TrustBuilt:
		return scopesOf(o.Job)
	}
	return append(scopesOf(o.Job), o.Trust.Scope(img))
}

// scopesOf lists the scopes of the indexes that a job may use. Without a job, only trusted indexes count.
func scopesOf(job string) []layerindex.Scope {
	if job == "" {
		return []layerindex.Scope{layerindex.Trusted}
	}
	return []layerindex.Scope{layerindex.Trusted, layerindex.Job(job)}
}

// DigestScopes lists where the file digests are looked for with which an image reuses files, also those of its earlier versions.
// An earlier version's own digest vouches for nothing, because the user has not named it.
func (o Options) DigestScopes(img origin.Image) []layerindex.Scope {
	if o.NoIndex || o.Trust == TrustBuilt {
		return scopesOf("")
	}
	return append(scopesOf(""), o.Trust.Scope(img))
}
