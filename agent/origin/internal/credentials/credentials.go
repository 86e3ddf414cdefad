// Package credentials finds registry credentials where docker, podman, enroot and Apptainer keep them.
//
// It runs the user's credential helpers and password commands, so a daemon must not call Find on a user's behalf.
package credentials

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"iter"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/origin/internal/conffile"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/internal/jobenv"
)

// A Credential is a user name and password, an OAuth2 refresh token or a bearer token.
type Credential struct {
	Username, Password string
	IdentityToken      string
	RegistryToken      string
}

// A Query says which credentials are wanted.
type Query struct {
	Host, Repository string
	// Indirect marks a mirror or redirect target. It never receives credentials that do not name a host.
	Indirect bool
	// Helpers is the credential-helpers list of registries.conf.
	Helpers []string
}

// A source is one place that may hold credentials.
type source struct {
	name   string // empty: not configured
	lookup func(context.Context, Query) (Credential, error)
}

// Find yields the credentials for q in order of precedence, and an error for each broken source. A source is read
// only when the iteration reaches it.
func Find(ctx context.Context, q Query) iter.Seq2[Credential, error] {
	q.Host = canonical(q.Host)
	return func(yield func(Credential, error) bool) {
		seen := []string{""}
		for _, s := range sources(q) {
			if slices.Contains(seen, s.name) {
				continue
			}
			seen = append(seen, s.name)
			c, err := s.lookup(ctx, q)
			if err != nil {
				c, err = Credential{}, fmt.Errorf("%s: %w", s.name, err)
			}
			if (err != nil || c != Credential{}) && !yield(c, err) {
				return
			}
		}
	}
}

func sources(q Query) []source {
	list := []source{
		authFile(os.Getenv("REGISTRY_AUTH_FILE")),
		authFile(cmp.Or(os.Getenv("APPTAINER_AUTH_FILE"), os.Getenv("SINGULARITY_AUTH_FILE"))),
		authVariable("DOCKER_AUTH_CONFIG"),
		authFile(conffile.Under("DOCKER_CONFIG", "config.json")),
	}
	if runtime := conffile.Under("XDG_RUNTIME_DIR", "containers/auth.json"); runtime != "" {
		list = append(list, authFile(runtime))
	} else {
		for _, path := range runtimeFiles(os.Getuid()) {
			// These directories are often closed to the user, which is not worth a warning.
			if _, err := os.Stat(path); err == nil {
				list = append(list, authFile(path))
			}
		}
	}
	list = append(list,
		authFile(xdgConfig("containers/auth.json")),
		authFile(cmp.Or(conffile.Under("DOCKER_CONFIG", "config.json"), conffile.Home(".docker/config.json"))),
		authFile(conffile.Home(".dockercfg")),
	)
	for _, name := range q.Helpers {
		if name != "containers-auth.json" {
			list = append(list, source{"credential helper " + name, helper(name).lookup})
		}
	}
	list = append(list, source{"enroot", enroot})
	for _, tool := range []string{"APPTAINER", "SINGULARITY"} {
		file := cmp.Or(conffile.Under(tool+"_CONFIGDIR", "docker-config.json"),
			conffile.Home("."+strings.ToLower(tool)+"/docker-config.json"))
		list = append(list, variablePair(tool+"_DOCKER_"), authFile(file))
	}
	return list
}

func xdgConfig(path string) string {
	return cmp.Or(conffile.Under("XDG_CONFIG_HOME", path), conffile.Home(".config/"+path))
}

// variablePair reads Apptainer's variables, which apply to whichever registry the image names.
func variablePair(prefix string) source {
	return source{prefix + "USERNAME", func(_ context.Context, q Query) (Credential, error) {
		c := Credential{Username: os.Getenv(prefix + "USERNAME"), Password: os.Getenv(prefix + "PASSWORD")}
		if q.Indirect || c.Username == "" || c.Password == "" {
			return Credential{}, nil
		}
		return c, nil
	}}
}

// commandTimeout bounds a credential helper or password command. Cloud CLIs take seconds to start.
const commandTimeout = 10 * time.Second

// run returns a command's standard output, also when it fails.
func run(ctx context.Context, stdin, name string, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Env = jobenv.Original() // the user's program gets the user's original environment
	cmd.Stdin, cmd.WaitDelay = strings.NewReader(stdin), 200*time.Millisecond
	defer credhelper.Begin()()
	out, err := cmd.Output()
	if cmd.ProcessState != nil && cmd.ProcessState.Success() {
		err = nil // it may have started a daemon, such as gpg-agent, that holds the pipe
	}
	if err != nil {
		err = fmt.Errorf("%s: %w", name, cmp.Or(ctx.Err(), err))
	}
	return bytes.TrimSpace(out), err
}
