package credentials

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/origin/internal/conffile"
)

// tokenServers maps registries to the hosts under which enroot's manual lists their credentials.
var tokenServers = map[string]string{
	dockerHub: "auth.docker.io", "nvcr.io": "authn.nvidia.com", "registry.gitlab.com": "gitlab.com",
}

// enroot looks q up in enroot's .credentials file.
func enroot(ctx context.Context, q Query) (Credential, error) {
	path := enrootFile(ctx)
	text, err := conffile.Read(path)
	if err != nil {
		return Credential{}, fmt.Errorf("%s: %w", path, err)
	}
	machines := parseNetrc(string(text))
	for _, host := range []string{q.Host, (&url.URL{Host: q.Host}).Hostname(), tokenServers[q.Host]} {
		for _, m := range machines {
			if host == "" || canonical(m.host) != host || m.login == "" {
				continue
			}
			if m.expand {
				if m.password, err = expand(ctx, m.password); err != nil || m.password == "" {
					return Credential{}, fmt.Errorf("%s: the password of %s expands to nothing", path, m.host)
				}
			}
			return Credential{Username: m.login, Password: m.password}, nil
		}
	}
	return Credential{}, nil
}

var configPathSetting = regexp.MustCompile(`(?m)^[ \t]*ENROOT_CONFIG_PATH[ \t=]+(\S.*)$`)

// enrootFile locates .credentials by the environment, the site's enroot.conf or enroot's default.
func enrootFile(ctx context.Context) string {
	dir := os.Getenv("ENROOT_CONFIG_PATH")
	if dir == "" {
		// If the site's setting is unusable, the default applies.
		conf, _ := conffile.Read(cmp.Or(conffile.Under("ENROOT_SYSCONF_PATH", "enroot.conf"), enrootConf))
		if m := configPathSetting.FindSubmatch(conf); m != nil {
			dir, _ = expand(ctx, string(m[1]))
		}
	}
	if dir == "" {
		return xdgConfig("enroot/.credentials")
	}
	return filepath.Join(dir, ".credentials")
}

// expand substitutes variables and commands with the shell, as enroot does for its own files.
func expand(ctx context.Context, words string) (string, error) {
	const setup = `set -f; : "${XDG_CONFIG_HOME:=$HOME/.config}"; `
	out, err := run(ctx, "", "/bin/sh", "-c", setup+`printf '%s ' `+words)
	return string(out), err
}

// A machine is one entry of a netrc file.
type machine struct {
	host, login, password string
	expand                bool // password is a shell expression
}

var netrcToken = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|\S+`)

// parseNetrc reads the netrc format with enroot's extension: a password that is the sixth field of its line and starts
// with $ extends to the end of the line and is expanded. The default entry gets no host: enroot does not select it.
func parseNetrc(text string) []machine {
	machines := []machine{{}}
	key := ""
	for line := range strings.Lines(text) {
		for i, at := range netrcToken.FindAllStringIndex(line, -1) {
			word, m := line[at[0]:at[1]], &machines[len(machines)-1]
			if key == "" && word[0] == '#' {
				break
			}
			if key == "password" && i == 5 && word[0] == '$' {
				m.password, m.expand, key = strings.TrimSpace(line[at[0]:]), true, ""
				break
			}
			if unquoted, err := strconv.Unquote(word); err == nil && word[0] == '"' {
				word = unquoted
			}
			previous := key
			key = ""
			switch {
			case previous == "machine":
				machines = append(machines, machine{host: word})
			case previous == "login":
				m.login = word
			case previous == "password":
				m.password, m.expand = word, false
			case word == "default":
				machines = append(machines, machine{})
			case word == "machine" || word == "login" || word == "password":
				key = word
			}
		}
	}
	return machines[1:]
}
