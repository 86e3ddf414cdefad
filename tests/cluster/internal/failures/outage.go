package failures

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/registry"
)

// A Registry serves a lab's images at an address of its own, so that a test can break it while others run.
type Registry struct {
	*registry.Proxy
	t    testing.TB
	host *lab.Host
	down bool
}

// firstPort is below the ephemeral ports. Another socket could take one of those while a Registry is down.
const firstPort = 15000

// registries counts the calls of NewRegistry.
var registries atomic.Int32

// NewRegistry starts a Registry on the lab's first host.
func NewRegistry(t testing.TB, l *lab.Lab) *Registry {
	t.Helper()
	r := &Registry{t: t, host: l.Hosts[0]}
	r.inside(func() (err error) {
		r.Proxy, err = registry.StartProxyAt(fmt.Sprint(r.host.IP(), ":", firstPort+registries.Add(1)), registry.Upstream(l.Direct()))
		return err
	})
	t.Cleanup(func() { _ = r.Close() })
	return r
}

func (r *Registry) inside(f func() error) {
	r.t.Helper()
	if err := r.host.Inside(f); err != nil {
		r.t.Fatal(err)
	}
}

// Ref returns the name that an image of the lab has here.
func (r *Registry) Ref(image string) string { return strings.Replace(image, lab.OriginAddr, r.Addr, 1) }

// Protect makes the registry require a token: for a user with the password "secret", or with "" for anybody.
func (r *Registry) Protect(user string) {
	r.inside(func() error {
		_, err := r.RequireTokens(registry.TokenOptions{Addr: r.host.IP() + ":0", User: user, Password: "secret"})
		return err
	})
}

// Repair ends an outage.
func (r *Registry) Repair() {
	r.Clear()
	if r.down {
		r.inside(r.Up)
		r.down = false
	}
}

// Outages are the ways in which a registry fails for a while, by name.
var Outages = map[string]func(*Registry){
	"refused": func(r *Registry) {
		r.inside(r.Down)
		r.down = true
	},
	"429":   func(r *Registry) { r.Inject(registry.Match{}, 0, registry.TooMany(2*time.Second)) },
	"503":   func(r *Registry) { r.Inject(registry.Match{}, 0, registry.Answer(http.StatusServiceUnavailable, "")) },
	"stall": func(r *Registry) { r.Inject(registry.Match{}, 0, registry.Hang()) },
	"token": func(r *Registry) {
		r.Protect("")
		r.Inject(registry.Match{Kind: registry.Token}, 0, registry.Answer(http.StatusServiceUnavailable, ""))
	},
}
