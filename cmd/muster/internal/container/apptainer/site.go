package apptainer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/pelletier/go-toml/v2"
)

// probeTimeout bounds the local commands that the wrapper runs before it decides.
const probeTimeout = 20 * time.Second

// A site is how the real program is installed.
type site struct {
	setuid     bool   // it starts containers with its setuid helper by default
	restricted string // the setting that limits which images may run, if any
}

// probe runs a command that has no side effects, and returns its output.
func (c *call) probe(ctx context.Context, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env, cmd.WaitDelay = c.env, time.Second
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w", strings.Join(args, " "), err)
	}
	return string(out), nil
}

// readSite reads the configuration files that the output of "buildcfg" names.
func readSite(buildcfg string) (site, error) {
	build := settings(buildcfg)
	either := func(name string) string { return cmp.Or(build["apptainer_"+name], build["singularity_"+name]) }
	text, err := os.ReadFile(either("conf_file"))
	if err != nil {
		return site{}, err
	}
	conf := settings(string(text))
	s := site{setuid: either("suid_install") != "0" && !isOff(conf["allow setuid"])}
	for key, value := range conf {
		if strings.HasPrefix(key, "limit container ") || strings.HasPrefix(key, "allow container ") && isOff(value) {
			s.restricted = key
		}
	}
	text, err = os.ReadFile(filepath.Join(either("confdir"), "ecl.toml"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return s, err
	}
	var ecl struct{ Activated bool }
	if err := toml.Unmarshal(text, &ecl); err != nil {
		return s, fmt.Errorf("ecl.toml: %w", err)
	}
	if ecl.Activated {
		s.restricted = "the execution control list"
	}
	return s, nil
}

func isOff(value string) bool { return value != "" && value != "yes" }

// settings parses lines of KEY = VALUE, and leaves out empty values. Keys are in lower case, with single spaces.
func settings(text string) map[string]string {
	all := map[string]string{}
	for line := range strings.Lines(strings.TrimPrefix(text, "\ufeff")) {
		key, value, _ := strings.Cut(line, "=")
		key, value = strings.ToLower(strings.Join(strings.Fields(key), " ")), strings.TrimSpace(value)
		if value != "" && !strings.HasPrefix(key, "#") {
			all[key] = value
		}
	}
	return all
}
