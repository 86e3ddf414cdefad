package credentials

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/google/go-containerregistry/pkg/authn"

	"github.com/muster-hpc/muster/agent/origin/internal/conffile"
)

const dockerHub = "docker.io"

// TokenUser is the user name that marks a password as an identity token in Docker's credential helper protocol.
const TokenUser = "<token>"

// An authConfig is Docker's config.json or containers-auth.json(5).
type authConfig struct {
	Auths   map[string]json.RawMessage `json:"auths"` // decoded on use: a broken entry does not affect the others
	Helpers map[string]helper          `json:"credHelpers"`
	Store   helper                     `json:"credsStore"`
}

func parseAuthConfig(text []byte, legacy bool) (c authConfig, err error) {
	if len(bytes.TrimSpace(text)) == 0 {
		return c, nil
	}
	if err = json.Unmarshal(text, &c); err == nil && legacy && c.Auths == nil {
		err = json.Unmarshal(text, &c.Auths)
	}
	return c, err
}

func readAuthConfig(path string) (authConfig, error) {
	text, err := conffile.Read(path)
	if err != nil {
		return authConfig{}, err
	}
	return parseAuthConfig(text, filepath.Base(path) == ".dockercfg")
}

func authFile(path string) source {
	return authSource(path, func() (authConfig, error) { return readAuthConfig(path) })
}

func authVariable(name string) source {
	return authSource(name, func() (authConfig, error) { return parseAuthConfig([]byte(os.Getenv(name)), false) })
}

func authSource(name string, load func() (authConfig, error)) source {
	return source{name, func(ctx context.Context, q Query) (Credential, error) {
		c, err := load()
		if err != nil {
			return Credential{}, err
		}
		return c.lookup(ctx, q)
	}}
}

// InFile looks q up in one auth file, which must exist. It runs no helpers.
func InFile(path string, q Query) (Credential, error) {
	if _, err := os.Stat(path); err != nil {
		return Credential{}, err
	}
	c, err := readAuthConfig(path)
	if err != nil {
		return Credential{}, err
	}
	return c.stored(q)
}

// lookup prefers the host's helper, then the default helper, then the file's own entries.
func (c authConfig) lookup(ctx context.Context, q Query) (Credential, error) {
	h, ok := bestMatch(c.Helpers, q)
	if !ok {
		h = c.Store
	}
	if h == "" {
		return c.stored(q)
	}
	cred, helperErr := h.lookup(ctx, q)
	if cred != (Credential{}) {
		return cred, nil
	}
	cred, err := c.stored(q)
	if cred != (Credential{}) {
		return cred, nil
	}
	return cred, cmp.Or(helperErr, err)
}

func (c authConfig) stored(q Query) (Credential, error) {
	entry, ok := bestMatch(c.Auths, q)
	if !ok {
		return Credential{}, nil
	}
	var a authn.AuthConfig
	if json.Unmarshal(entry, &a) != nil { // the error might quote the secret
		return Credential{}, fmt.Errorf("the entry for %s is malformed", q.Host)
	}
	return Credential{a.Username, a.Password, a.IdentityToken, a.RegistryToken}, nil
}

// bestMatch returns the entry for the repository, its nearest namespace or its host. A key in canonical form takes
// precedence over other spellings.
func bestMatch[T any](entries map[string]T, q Query) (best T, ok bool) {
	longest, name := 0, canonical(q.Host)+"/"+q.Repository+"/"
	for _, key := range slices.Sorted(maps.Keys(entries)) {
		prefix := canonical(key)
		if strings.HasPrefix(name, prefix+"/") && (len(prefix) > longest || len(prefix) == longest && key == prefix) {
			best, ok, longest = entries[key], true, len(prefix)
		}
	}
	return best, ok
}

// canonical turns a key such as "https://index.docker.io/v1/" into host[/namespace].
func canonical(key string) string {
	if _, rest, ok := strings.Cut(key, "://"); ok {
		key = strings.TrimSuffix(strings.TrimSuffix(strings.TrimSuffix(rest, "/"), "/v1"), "/v2")
	}
	host, path, _ := strings.Cut(key, "/")
	if host = strings.ToLower(host); host == "index.docker.io" || host == "registry-1.docker.io" {
		host = dockerHub
	}
	return strings.TrimSuffix(host+"/"+path, "/")
}

// A helper is the suffix of a docker-credential-* program.
type helper string

func (h helper) lookup(ctx context.Context, q Query) (Credential, error) {
	servers := []string{q.Host}
	if q.Host == dockerHub {
		servers = []string{authn.DefaultAuthKey, dockerHub} // docker's key, then podman's
	}
	program := "docker-credential-" + string(h)
	for _, server := range servers {
		out, err := run(ctx, server, program, "get")
		var reply struct{ Username, Secret string }
		switch {
		case err != nil && bytes.Contains(out, []byte("credentials not found")):
		case err != nil && len(out) > 0 && out[0] != '{': // helpers report errors on standard output
			return Credential{}, fmt.Errorf("%w: %.200s", err, out)
		case err != nil:
			return Credential{}, err
		case json.Unmarshal(out, &reply) != nil:
			return Credential{}, errors.New(program + " did not print JSON")
		case reply.Username == TokenUser:
			return Credential{IdentityToken: reply.Secret}, nil
		case reply.Secret != "":
			return Credential{Username: reply.Username, Password: reply.Secret}, nil
		}
	}
	return Credential{}, nil
}
