// Package registries turns the settings of origin into registry clients: for a command, a member and the daemon.
package registries

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

const (
	// jobTimeout is how long the agent waits for an unresponsive registry before it tries peers.
	jobTimeout = 10 * time.Second
	// mirrorTimeout is short because clients of the mirror can fall back to the registry themselves.
	mirrorTimeout = 2 * time.Second
	// maxMirrorClients limits the credentials whose tokens are cached.
	maxMirrorClients = 1024
)

func options(cfg *config.Config, version string) origin.Options {
	return origin.Options{
		Version:     version,
		CertsDir:    cfg.Origin.CertsDir,
		PlainHTTP:   cfg.Origin.PlainHTTP,
		Proxy:       cfg.Proxy(),
		MaxWait:     cfg.Origin.Patience,
		ResolveWait: cfg.Origin.ResolvePatience,
		MaxConns:    cfg.Origin.Connections,
	}
}

// ForUser returns the options of a client with the credentials of whoever runs muster.
func ForUser(cfg *config.Config, version string) origin.Options {
	o := options(cfg, version)
	o.Credentials = origin.Docker()
	return o
}

// IndexLocation opens index.location, or returns nil if that is empty. It may be on any network, because no image names it.
func IndexLocation(cfg *config.Config, version string, credentials origin.Credentials) (origin.IndexLocation, error) {
	if cfg.Index.Location == "" {
		return nil, nil
	}
	o := options(cfg, version)
	o.Credentials, o.Except = credentials, []string{cfg.Mirror.Listen}
	c, err := origin.New(o)
	if err != nil {
		return nil, err
	}
	location, err := c.IndexLocation(cfg.Index.Location)
	if err != nil {
		return nil, fmt.Errorf("index.location: %w", err)
	}
	return location, nil
}

// Networks returns the non-public networks that the daemon may connect to on behalf of users.
func Networks(cfg *config.Config) []netip.Prefix {
	networks := []netip.Prefix{} // nil would allow every network
	for _, s := range cfg.Agent.RegistryNetworks {
		n, _ := config.ParseNetwork(s) // validated by config.Load
		networks = append(networks, n)
	}
	return networks
}

// Clients holds the daemon's registry clients for one version of the configuration. A client caches tokens, so
// different credentials never share one. All share the request slots of each host.
type Clients struct {
	Config    config.Config
	base      origin.Options
	anonymous *origin.Client
	mirror    *lru.Cache[mirrorUser, *origin.Client]
}

type mirrorUser struct {
	registry   string
	credential origin.Credential
}

// New returns the daemon's clients for a configuration. count is told of each request, and may be nil.
func New(cfg config.Config, version string, count func(origin.Request)) (*Clients, error) {
	base := options(&cfg, version)
	base.OnRequest, base.ForOthers = count, true
	return newClients(cfg, base)
}

func newClients(cfg config.Config, base origin.Options) (r *Clients, err error) {
	r = &Clients{Config: cfg, base: base}
	r.base.Except, r.base.Networks = []string{cfg.Mirror.Listen}, Networks(&cfg)
	r.base.MaxConns = cmp.Or(r.base.MaxConns, cfg.Agent.Requests)
	r.mirror, err = lru.NewWithEvict(maxMirrorClients, func(_ mirrorUser, c *origin.Client) { _ = c.Close() })
	if err != nil {
		return nil, err
	}
	r.anonymous, err = r.jobClient(nil)
	r.base.SharesLimit = r.anonymous
	return r, err
}

// ForMember returns how a swarm in a user's own process opens repositories. It may reach whatever the user can.
func ForMember(cfg config.Config, version string) (func(string, map[string]string) (origin.Repository, error), error) {
	cfg.Agent.RegistryNetworks = []string{"0.0.0.0/0", "::/0"}
	r, err := newClients(cfg, options(&cfg, version))
	if err != nil {
		return nil, err
	}
	return r.ForJob, nil
}

// CloseIdle closes idle connections. Repositories that are already open keep working.
func (r *Clients) CloseIdle() {
	_ = r.anonymous.Close()
	r.mirror.Purge()
}

// Secret looks up the credentials for an image and encodes them for a staging request.
func Secret(
	ctx context.Context, cfg *config.Config, ref origin.Reference, credentials origin.Credentials,
) (map[string]string, error) {
	c, err := origin.New(origin.Options{Credentials: credentials, CertsDir: cfg.Origin.CertsDir})
	if err != nil {
		return nil, err
	}
	return c.Secrets(ctx, ref), nil
}

// FileSecret returns the secret with which a request uses the private files that the daemon can read, or nil.
func (r *Clients) FileSecret(image string) map[string]string {
	ref, err := origin.ParseReference(image)
	if err != nil {
		return nil // opening the repository reports it
	}
	secret, _ := Secret(context.Background(), &r.Config, ref, nil) // it fails only for options that are not set here
	return secret
}

// ForJob opens a repository with the secret of a staging request, or anonymously.
func (r *Clients) ForJob(image string, secret map[string]string) (origin.Repository, error) {
	ref, err := origin.ParseReference(image)
	if err != nil {
		return nil, err
	}
	c := r.anonymous
	if len(secret) > 0 {
		if c, err = r.jobClient(secret); err != nil {
			return nil, err
		}
	}
	return c.Repository(ref)
}

func (r *Clients) jobClient(secret map[string]string) (*origin.Client, error) {
	o := r.base
	o.MaxWait = jobTimeout
	o.Credentials, o.Shown = origin.Secrets(secret).Credentials(), secret
	return origin.New(o)
}

// ForMirror opens a repository with the credential that a client of the mirror sent. Any local user can be that client, so it gets
// no secret of a private file.
func (r *Clients) ForMirror(image string, cred origin.Credential) (origin.Repository, error) {
	ref, err := origin.ParseReference(image)
	if err != nil {
		return nil, err
	}
	user := mirrorUser{ref.Registry, cred}
	if c, ok := r.mirror.Get(user); ok {
		return c.Repository(ref)
	}
	o := r.base
	o.MaxWait, o.ResolveWait, o.Idle = mirrorTimeout, mirrorTimeout, 2*mirrorTimeout
	o.Credentials = func(_ context.Context, host, _ string) (origin.Credential, error) {
		if host != ref.Registry { // another mirror, for which the credential was not meant
			return origin.Credential{}, nil
		}
		return cred, nil
	}
	c, err := origin.New(o)
	if err != nil {
		return nil, err
	}
	if first, raced, _ := r.mirror.PeekOrAdd(user, c); raced {
		c = first
	}
	return c.Repository(ref)
}
