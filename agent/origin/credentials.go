package origin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/origin/internal/credentials"
)

// A Credential authenticates requests to a host. At most one of its three forms is used: a registry token as it is, an
// identity token (OAuth2 refresh token), or user and password. The zero Credential is anonymous.
type Credential struct {
	Username, Password string
	IdentityToken      string
	RegistryToken      string
}

// Empty reports whether c is anonymous.
func (c Credential) Empty() bool { return c == Credential{} }

// String omits all secrets, because credentials can end up in logs by accident.
func (c Credential) String() string {
	if c.Empty() {
		return "anonymous"
	}
	return "credential of " + clean(cmp.Or(c.Username, "a token holder"))
}

// GoString omits all secrets too.
func (c Credential) GoString() string { return c.String() }

// Credentials finds the credential for a repository ("group/name") of a host ("docker.io", "ghcr.io", "mirror:5000"). A
// mirror's credential is looked up under the mirror's own host, so that credentials do not leak between hosts.
type Credentials func(ctx context.Context, host, repository string) (Credential, error)

// Static returns a lookup that yields c for one host, and no credential for others.
func Static(host string, c Credential) Credentials {
	return func(_ context.Context, h, _ string) (Credential, error) {
		if h == host {
			return c, nil
		}
		return Credential{}, nil
	}
}

// Docker finds the calling user's credentials where docker, podman, enroot and Apptainer keep them; docs/reference/registries.md gives
// the search order. A broken source causes an error only if no other source has credentials. The lookup runs the user's credential
// helpers, so a daemon running as root must not use it on behalf of other users.
func Docker() Credentials {
	return func(ctx context.Context, host, repository string) (Credential, error) {
		search := searchOf(ctx)
		conf, _ := loadRegistriesConf() // opening a repository reports an error
		query := credentials.Query{Host: host, Repository: repository, Indirect: search.indirect, Helpers: conf.CredentialHelpers}
		var errs []error
		for found, err := range credentials.Find(ctx, query) {
			if err != nil {
				errs = append(errs, err)
			} else if cred := Credential(found); !slices.Contains(search.rejected, cred) {
				return cred, nil
			}
		}
		return Credential{}, errors.Join(errs...)
	}
}

// CredentialFiles lists paths of which at least one must exist for [Docker] to find credentials for a user whose
// environment has only HOME and PATH. It lets a privileged caller avoid starting a process as that user.
func CredentialFiles(home string, uid uint32) []string {
	files := append(credentials.DefaultFiles(home, int(uid)), home+"/.config/containers")
	if conf, _ := loadRegistriesConf(); len(conf.CredentialHelpers) > 0 {
		files = append(files, containersDir)
	}
	return files
}

// AuthFile reads a file written by docker login or podman login, on every lookup. It runs no helpers, so a daemon may
// use it. The entry with the longest matching namespace applies.
func AuthFile(path string) Credentials {
	return func(ctx context.Context, host, repository string) (Credential, error) {
		found, err := credentials.InFile(path, credentials.Query{Host: host, Repository: repository})
		if err != nil {
			return Credential{}, fmt.Errorf("registry credentials: %s: %w", path, err)
		}
		if slices.Contains(searchOf(ctx).rejected, Credential(found)) {
			return Credential{}, nil
		}
		return Credential(found), nil
	}
}

// A search restricts a credential lookup. It is passed in the context, for Credentials that have several candidates.
type search struct {
	rejected []Credential
	indirect bool // the host is a mirror or a redirect target
}

type searchKey struct{}

func searchOf(ctx context.Context) search {
	s, _ := ctx.Value(searchKey{}).(search)
	return s
}

const (
	maxCredentials = 6                // candidates tried for one host
	lookupTimeout  = 15 * time.Second // a home directory may hang
)

// credential returns the best credential for e that is not in rejected, or none. The error, which is also logged, says
// that a source is broken; the caller continues anonymously.
func (c *Client) credential(ctx context.Context, e *endpoint, repository string, rejected []Credential) (Credential, error) {
	if c.o.Credentials == nil || e.cfg.anonymous || len(rejected) >= maxCredentials {
		return Credential{}, nil
	}
	resume := watchdogOf(ctx).suspend()
	defer resume()
	lookup, cancel := context.WithTimeout(context.WithValue(ctx, searchKey{}, search{rejected, e.cfg.indirect}), lookupTimeout)
	defer cancel()
	type result struct {
		cred Credential
		err  error
	}
	done := make(chan result, 1)
	go func() { // abandoned if it hangs in the file system
		cred, err := c.o.Credentials(lookup, e.loginHost(), repository)
		done <- result{cred, err}
	}()
	var got result
	select {
	case got = <-done:
	case <-lookup.Done():
		got.err = context.Cause(lookup)
	}
	if ctx.Err() == nil && len(rejected) == 0 {
		c.warn("continuing without registry credentials", got.err)
	}
	if got.err != nil || slices.Contains(rejected, got.cred) {
		return Credential{}, got.err
	}
	return got.cred, nil
}

// loginHost is the name under which e's credentials are stored.
func (e *endpoint) loginHost() string {
	if e.host == dockerHubAPI {
		return dockerHub
	}
	return e.host
}

func (e *endpoint) loginHint() string {
	return "check the name and, if the image is private, run docker login " + e.loginHost() + " or log in with podman, Apptainer or enroot" +
		e.cfg.withheldNote()
}
