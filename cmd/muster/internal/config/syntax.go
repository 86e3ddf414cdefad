package config

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// paths are the settings whose values are paths.
var paths = []string{
	"store.dir", "origin.certs-dir", "agent.socket", "agent.mounts", "agent.auth-file", "cluster.keys",
	"hooks.jobs", "hooks.containers", "entry.cdi-dirs", "containerd.trees",
}

// pathItems are the lists in which an item can be file:PATH.
var pathItems = []string{"cluster.join", "cluster.groups"}

// syntax checks a setting's value, or each of its items. It reports what could never have an effect.
var syntax = map[string]func(string) error{
	"origin.plain-http":    checkPlainHTTP,
	"origin.proxy":         checkProxy,
	"origin.no-proxy":      CheckNoProxy,
	"agent.registries":     checkRegistryPattern,
	"agent.metrics":        checkListenAddress,
	"containerd.unpack":    checkRepository,
	"cluster.issuer":       checkAddress,
	"cluster.join":         checkJoin,
	"cluster.seeds":        checkNodePattern,
	"cluster.schedulers":   checkNodePattern,
	"hooks.pyxis-defaults": checkPyxisOption,
	"mirror.registry":      checkRegistry,
	"prestage":             checkImage,
}

// mustBeValid are the settings for which a mistake is never tolerated: requests would bypass the proxy.
var mustBeValid = []string{"origin.proxy", "origin.no-proxy"}

// A validator checks the values of one setting.
type validator struct {
	key      string
	inFile   bool
	tolerate tolerance
}

// validate returns a value of the setting, or an item of it, with its path resolved.
func (v validator) validate(text string) (string, error) {
	quoted := func(err error) error { return fmt.Errorf("%.200q %w", text, err) }
	v.tolerate = v.tolerate.within(quoted)
	var err error
	resolved := text
	file, isFile := strings.CutPrefix(text, "file:")
	switch {
	case text == "":
	case slices.Contains(paths, v.key), v.key == "index.location" && strings.ContainsAny(text[:1], ".~"):
		resolved, err = v.resolve(text)
	case v.key == "index.location" && filepath.IsAbs(text):
		resolved, err = absolutePath(text)
	case isFile && slices.Contains(pathItems, v.key):
		resolved, err = v.resolve(file)
		resolved = "file:" + resolved
	case syntax[v.key] != nil:
		err = syntax[v.key](text)
		if err != nil && !slices.Contains(mustBeValid, v.key) {
			err = v.tolerate(err)
		}
	}
	if err != nil {
		return "", quoted(err)
	}
	return resolved, nil
}

var variable = regexp.MustCompile(`\$[A-Za-z_{(]`)

// resolve makes a path absolute. A relative one starts at the working directory; the agent passes the result on with its
// settings. Several users read the file, so there ~ and variables would not be the same for all.
func (v validator) resolve(p string) (string, error) {
	if v.inFile && (strings.HasPrefix(p, "~") || variable.MatchString(p)) {
		return p, v.tolerate(errors.New("is not an absolute path; write it in full, without ~ or variables"))
	}
	resolved, err := absolutePath(p)
	if err != nil && v.tolerate(err) == nil {
		return hostpath.Abs(p)
	}
	return resolved, err
}

// absolutePath also expands ~, since shells do not in --store-dir=~/cache.
func absolutePath(p string) (string, error) {
	switch {
	case filepath.IsAbs(p) && !strings.Contains(p, "/.."):
		return p, nil
	case !strings.HasPrefix(p, "~"):
		return hostpath.Abs(p)
	}
	home, err := os.UserHomeDir()
	if err != nil || p != "~" && p[1] != '/' {
		return "", errors.New("cannot be expanded; write the path in full")
	}
	return hostpath.Abs(home + p[1:])
}

// hostPort is a host name or an IP address, with an optional port.
var hostPort = regexp.MustCompile(`^([\w.-]+|\[[0-9A-Fa-f:.]+(%[\w.-]+)?\])(:\d{1,5})?$`)

func checkAddress(s string) error {
	if _, err := netip.ParseAddr(s); err != nil && !hostPort.MatchString(s) {
		return errors.New("is not a host; write HOST or HOST:PORT, without a scheme, a path or wildcards")
	}
	return nil
}

func checkListenAddress(s string) error {
	if _, _, err := net.SplitHostPort(s); err != nil {
		return errors.New("is not a listen address; write :PORT or HOST:PORT")
	}
	return nil
}

func checkPlainHTTP(s string) error {
	if s == "*" {
		return nil
	}
	return checkAddress(s)
}

func checkRegistry(s string) error {
	if !hostPort.MatchString(s) {
		return errors.New("is not a registry; write HOST or HOST:PORT, without a scheme or a repository")
	}
	return nil
}

// checkRegistryPattern refuses a pattern that no image's registry can match.
func checkRegistryPattern(s string) error {
	if _, err := path.Match(s, ""); err != nil {
		return errors.New("is not a glob pattern; check its brackets")
	}
	if strings.ContainsAny(s, "/@#{}, \t") {
		return errors.New("can never match; write one registry as HOST or HOST:PORT, without a scheme or a repository")
	}
	if strings.ContainsAny(s, `*?[\`) {
		return nil
	}
	if ref, err := origin.ParseReference(s + "/a/b"); err == nil && ref.Registry != s && strings.Contains(s, ".") {
		return fmt.Errorf("can never match; write %s", ref.Registry)
	}
	return checkRegistry(s)
}

func checkJoin(s string) error {
	if name, ok := strings.CutPrefix(s, "dns:"); ok {
		return checkAddress(name)
	}
	if strings.Contains(s, ":") {
		return checkAddress(s)
	}
	if _, err := hostlist.Expand(hostlist.Normalize(s)); err != nil {
		return fmt.Errorf("is not a host list: %w", err)
	}
	return nil
}

// nodePattern is what hostlist.Match can match against a node's name.
var nodePattern = regexp.MustCompile(`^([\w.*?-]|\[\^?[\w,-]+\])+$`)

func checkNodePattern(s string) error {
	for _, item := range hostlist.Items(hostlist.Normalize(s)) {
		if !nodePattern.MatchString(item) {
			return errors.New("can never match; write node names, host lists such as node[01-04], or patterns such as gpu*")
		}
	}
	return nil
}

func checkPyxisOption(s string) error {
	if _, err := jobopts.Parse(jobopts.Flags([]string{s}), "/"); err != nil {
		return fmt.Errorf("is not a valid option: %w", err)
	}
	return nil
}

func checkImage(s string) error {
	here, err := origin.ParseReferenceIn(s, "/")
	if err != nil {
		return fmt.Errorf("is not an image: %w", err)
	}
	if elsewhere, _ := origin.ParseReferenceIn(s, "/elsewhere"); elsewhere != here || strings.HasPrefix(s, "~") {
		return errors.New("is not an absolute path; write it in full")
	}
	return nil
}

func checkRepository(name string) error {
	_, err := origin.ParseReference(name)
	return err
}
