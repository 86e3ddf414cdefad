package install

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/pelletier/go-toml/v2"
)

// reFluxLine matches the lines of muster's TOML files that are the same at every site and in every version.
var reFluxLine = regexp.MustCompile(`^(|# Written by 'muster install .*|\[job-manager\]|\[(job-manager|run)\.(prolog|epilog|housekeeping)\]|` +
	`plugins = \[ \{ load = "perilog.so" \} \]|per-rank = true|timeout = "5m"|allowed-environment = \[ "FLUX_\*" \]|` +
	`allowed-users = .*|command = \[ "/bin/sh", "-c", "\[ -x (\\.|[^"\\])*", "[^"]*", ("[^"]*/|"[^"]*", "run", ")(prolog|epilog|housekeeping)" \])$`)

// reFluxHook matches a line that names a program without arguments.
var reFluxHook = regexp.MustCompile(`^(path = "[^"]*"|command = \[ ?"[^"]*" ?\])$`)

// allowedUsers returns the first allowed-users list in some lines of TOML.
func allowedUsers(text string) []string {
	for line := range strings.Lines(text) {
		var values map[string][]string
		if strings.HasPrefix(line, "allowed-users") && toml.Unmarshal([]byte(line), &values) == nil {
			return values["allowed-users"]
		}
	}
	return nil
}

func containsAll(list, wanted []string) bool {
	return !slices.ContainsFunc(wanted, func(s string) bool { return !slices.Contains(list, s) })
}

// siteLines returns the lines that the site has added to or changed in one of muster's TOML files. text is what muster
// would write now, or empty.
func (f Flux) siteLines(name, text string) (edits []string, err error) {
	was, err := ReadOptional(f.path(name))
	ours := strings.Split(text, "\n")
	for line := range strings.Lines(strings.TrimPrefix(was, "\ufeff")) {
		line = strings.TrimSpace(line)
		generic := reFluxLine.MatchString(line) || reFluxHook.MatchString(line) && strings.Contains(line, `"`+f.Site.Hooks+"/")
		if text != "" && strings.HasPrefix(line, "allowed-users") {
			// A list that lacks one of [exec]'s users is outdated: the IMP would refuse the hook, and Flux drain the node.
			have, need := allowedUsers(line), allowedUsers(text)
			generic = !containsAll(have, need) || containsAll(need, have)
		}
		if !generic && !slices.Contains(ours, line) {
			edits = append(edits, line)
		}
	}
	return edits, err
}

// writeTOML replaces one of muster's TOML files, or removes it if text is empty. A file that the site has edited stays.
func (f Flux) writeTOML(c *Change, name, text string) error {
	edits, err := f.siteLines(name, text)
	switch {
	case err != nil:
		return err
	case edits != nil:
		c.Files = append(c.Files, File{Path: f.path(name), Action: unchanged})
		c.Note("%s is kept, because it has the site's own edits (%.200s); to have it rewritten, move them to another file",
			f.path(name), strings.Join(edits, "; "))
		return nil
	case text == "":
		return c.removeConfig(f.path(name))
	}
	was, _ := ReadOptional(f.path(name))
	if have, need := allowedUsers(was), allowedUsers(text); have != nil && !containsAll(have, need) {
		c.Note("allowed-users of %s changes from %q to %q, as in the IMP's [exec]", f.path(name), have, need)
	}
	return c.Edit(f.path(name), text)
}

// checkRemovable fails if removing one of muster's TOML files would drop settings of the site's.
func (f Flux) checkRemovable(name string) error {
	edits, err := f.siteLines(name, "")
	edits = slices.DeleteFunc(edits, func(line string) bool { // these end with muster's tables
		return strings.HasPrefix(line, "#") || strings.HasPrefix(line, "timeout") || strings.Contains(line, `"`+f.Site.Hooks+"/")
	})
	if len(edits) > 0 {
		return fmt.Errorf("%s has the site's own settings (%.200s): move them to another file, or delete them",
			f.path(name), strings.Join(edits, "; "))
	}
	return err
}
