package outage

import (
	"context"
	"errors"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// A fakeRegistry has one tag, and may fail its HEAD or its GET requests.
type fakeRegistry struct {
	origin.Repository
	tag       origin.Image
	head, get error
}

func (r fakeRegistry) Reference() origin.Reference { return r.tag.Ref }

func (r fakeRegistry) Digest(context.Context, string) (ztoc.Digest, error) {
	return r.tag.Digest, r.head
}

func (r fakeRegistry) Resolve(context.Context, string) (origin.Image, error) { return r.tag, r.get }

func TestResolve(t *testing.T) {
	ref, err := origin.ParseReference("127.0.0.1:1/app:1")
	if err != nil {
		t.Fatal(err)
	}
	last := origin.Image{Ref: ref, Digest: ztoc.DigestOf([]byte("last"))}
	moved := origin.Image{Ref: ref, Digest: ztoc.DigestOf([]byte("moved"))}
	down, limited, refused := origin.ErrUnreachable, origin.ErrTooMany, origin.ErrUnauthorized
	for name, c := range map[string]struct {
		registry fakeRegistry
		mode     Mode
		want     Result
		err      error
	}{
		"unchanged":                {registry: fakeRegistry{tag: last, get: down}, mode: MustConfirm, want: Result{Image: last}},
		"moved":                    {registry: fakeRegistry{tag: moved}, want: Result{Image: moved, Fetched: true}},
		"HEAD is refused":          {registry: fakeRegistry{tag: last, head: refused}, want: Result{Image: last, Fetched: true}},
		"access is refused":        {registry: fakeRegistry{tag: last, head: refused, get: refused}, err: refused},
		"down":                     {registry: fakeRegistry{tag: moved, head: down}, want: Result{Image: last, Outage: down}},
		"rate limit on GET":        {registry: fakeRegistry{tag: moved, get: limited}, want: Result{Image: last, Outage: limited}},
		"down, must confirm":       {registry: fakeRegistry{tag: last, head: down}, mode: MustConfirm, err: ErrUnconfirmed},
		"rate limit, must confirm": {registry: fakeRegistry{tag: moved, get: limited}, mode: MustConfirm, err: down},
	} {
		got, err := Resolve(t.Context(), c.registry, last, "", c.mode)
		if !errors.Is(err, c.err) || got.Digest != c.want.Digest || got.Fetched != c.want.Fetched || !errors.Is(got.Outage, c.want.Outage) {
			t.Errorf("%s: got %s, fetched %v, outage %v, error %v", name, got.Digest, got.Fetched, got.Outage, err)
		}
	}
}
