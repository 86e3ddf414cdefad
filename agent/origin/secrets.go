package origin

import (
	"cmp"
	"context"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/origin/internal/credentials"
)

// Secrets are a user's credentials for one image, in the form in which they are handed to an agent. Keys are "HOST",
// then "HOST#1", "HOST#2" and so on for alternatives. Values are "USER:PASSWORD"; tokens have reserved user names. A reserved key
// has the hashes of the secrets in private files that the user can read.
type Secrets map[string]string

const (
	bearerUser = "<bearer>"
	// alternativesTimeout bounds the search for anything but the registry's first credentials.
	alternativesTimeout = time.Second
)

func secretKey(host string, n int) string {
	if n == 0 {
		return host
	}
	return host + "#" + strconv.Itoa(n)
}

// Secrets collects the client's credentials for ref's registry and mirrors, without a request. Broken sources are
// logged and skipped, since the image may be public.
func (c *Client) Secrets(ctx context.Context, ref Reference) Secrets {
	if u, err := url.Parse(ref.URL); err == nil && ref.URL != "" {
		h, _ := c.webHost(u)
		return fileSecrets(h)
	}
	if ref.IsLocal() || ref.URL != "" {
		return nil
	}
	// The agent may be able to read settings that the user cannot, so errors are left to whoever opens the repository.
	route, _ := routeOf(ref)
	if route.Blocked {
		return nil
	}
	hosts, _ := c.hostsFor(ref, route)
	secrets := Secrets{}
	lookup := ctx
	for _, h := range slices.Backward(hosts) {
		e := &endpoint{c: c, host: h.base.Host, cfg: h}
		var found []Credential
		for len(found) < maxCredentials {
			cred, _ := c.credential(lookup, e, e.repository(ref), found)
			if lookup == ctx && (e.cfg.pull || e.cfg.resolve) {
				var cancel context.CancelFunc
				lookup, cancel = context.WithTimeout(ctx, alternativesTimeout)
				defer cancel()
			}
			if cred.Empty() {
				break
			}
			key := secretKey(e.loginHost(), len(found))
			secrets[key] = cmp.Or(secrets[key], cred.encode())
			found = append(found, cred)
		}
	}
	maps.Copy(secrets, fileSecrets(hosts...))
	if len(secrets) == 0 {
		return nil
	}
	return secrets
}

// Renewed returns s with the credentials of newer that it lacks, which are then tried first.
func (s Secrets) Renewed(newer Secrets) Secrets {
	merged := maps.Clone(s)
	for host := range newer {
		if strings.Contains(host, "#") {
			continue
		}
		known := s.of(host)
		list := slices.DeleteFunc(newer.of(host), func(c string) bool { return slices.Contains(known, c) })
		list = append(list, known...)
		if merged == nil {
			merged = Secrets{}
		}
		for n, c := range list[:min(len(list), maxCredentials)] {
			merged[secretKey(host, n)] = c
		}
	}
	return merged
}

// of lists the encoded credentials for a host, best first.
func (s Secrets) of(host string) (list []string) {
	for n := range maxCredentials {
		if c := s[secretKey(host, n)]; c != "" {
			list = append(list, c)
		}
	}
	return list
}

// Credentials returns a lookup in s.
func (s Secrets) Credentials() Credentials {
	return func(ctx context.Context, host, _ string) (Credential, error) {
		for n := range maxCredentials {
			cred := decodeCredential(s[secretKey(host, n)])
			if !slices.Contains(searchOf(ctx).rejected, cred) {
				return cred, nil
			}
		}
		return Credential{}, nil
	}
}

func (c Credential) encode() string {
	switch {
	case c.RegistryToken != "":
		return bearerUser + ":" + c.RegistryToken
	case c.IdentityToken != "":
		return credentials.TokenUser + ":" + c.IdentityToken
	}
	return c.Username + ":" + c.Password
}

func decodeCredential(s string) Credential {
	user, password, ok := strings.Cut(s, ":")
	switch {
	case !ok:
		return Credential{}
	case user == bearerUser:
		return Credential{RegistryToken: password}
	case user == credentials.TokenUser:
		return Credential{IdentityToken: password}
	}
	return Credential{Username: user, Password: password}
}
