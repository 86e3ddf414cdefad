package install

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// Sites edit muster's block in slurm.conf and plugstack.conf, if only because a key such as PrologFlags counts once.
// Whatever muster would not have written there is the site's. It is read as if it stood before the block, and moves
// there when the file is next written.

// A blockOwner recognizes what muster writes into its blocks, also with other options or as an earlier version.
type blockOwner struct {
	site         slurm.Site
	earlierHooks string // the directory that the plug-in's line names
}

var (
	reSetting      = regexp.MustCompile(`(^|[ \t])(\w+)=(\S+)`)
	reKeptFor      = regexp.MustCompile(`^# Kept for jobs submitted until Unix time \d+\s*$`)
	rePlugin       = regexp.MustCompile(`^\s*(optional|required)\s+\S+\s.*\bmuster=\S`)
	reHooksDir     = regexp.MustCompile(` step=(\S+)/step\b`)
	reLauncherPath = regexp.MustCompile(`(^|/)muster(-prolog|-epilog|[-/]task-prolog|-resume)(-ctld)?$`)
)

// isHook reports whether a path in Slurm's configuration is one of muster's hooks or launchers.
func (o blockOwner) isHook(path string) bool {
	if reLauncherPath.MatchString(path) {
		return true
	}
	dir := filepath.Dir(path)
	moved := o.site
	moved.Hooks = dir
	if !slices.ContainsFunc(moved.Keys(), func(k slurm.Key) bool { return k.Value == path }) {
		return false
	}
	prolog, _ := ReadOptional(filepath.Join(dir, "prolog"))
	return dir == o.site.Hooks || dir == o.earlierHooks || strings.Contains(prolog, writtenByInstall)
}

// writtenByInstall is in the first lines of muster's scripts.
const writtenByInstall = "Written by 'muster install"

// splitLine divides a line of a block. Each part is empty or ends with a newline.
func (o blockOwner) splitLine(line string) (site, ours string) {
	if reKeptFor.MatchString(line) {
		return "", line
	}
	settings, comment := line, ""
	if i := strings.IndexByte(line, '#'); i >= 0 {
		settings, comment = line[:i], line[i:]
	}
	if rePlugin.MatchString(settings) {
		return comment, strings.TrimSpace(settings) + "\n"
	}
	rest := reSetting.ReplaceAllStringFunc(settings, func(setting string) string {
		key, value, _ := strings.Cut(strings.TrimSpace(setting), "=")
		i := slices.IndexFunc(o.site.Keys(), func(k slurm.Key) bool {
			return strings.EqualFold(k.Name, key) && (k.Value == value || filepath.IsAbs(k.Value) && o.isHook(value))
		})
		if i < 0 {
			return setting
		}
		ours += o.site.Keys()[i].Name + "=" + value + "\n"
		return ""
	})
	if strings.TrimSpace(rest) == "" {
		return comment, ours
	}
	return rest + comment, ours
}

// split returns the site's part of a file's text, with its edits of the block, and muster's.
func (o blockOwner) split(text string) (site, ours string, err error) {
	site, block, err := slurm.Split(text)
	var edits string
	for line := range strings.Lines(block) {
		theirs, own := o.splitLine(line)
		edits, ours = edits+theirs, ours+own
	}
	if edits == "" {
		return site, ours, err
	}
	// The edits keep their place: a later line may override them, or depend on a NodeName=DEFAULT among them.
	before, _, _ := strings.Cut(text, "# muster: begin")
	at := strings.LastIndexByte(before, '\n') + 1
	if strings.HasSuffix(before[:at], "\r\n") {
		edits = strings.ReplaceAll(edits, "\n", "\r\n")
	}
	return text[:at] + edits + site[min(at, len(site)):], ours, err
}

// read returns the site's part of a file and muster's.
func (o blockOwner) read(path string) (site, ours string, err error) {
	text, err := ReadOptional(path)
	if err != nil {
		return "", "", err
	}
	if strings.ContainsRune(text, 0) {
		return "", "", fmt.Errorf("%s is not UTF-8 text", path)
	}
	if site, ours, err = o.split(text); err != nil {
		err = fmt.Errorf("%s: %w", path, err)
	}
	return site, ours, err
}

// A blockFile is the file for one of muster's blocks.
type blockFile struct {
	path     string
	included bool // by another file, which needs it to exist
}

// locate finds muster's block in a file or, if the site has moved it, in one that it includes. It skips unreadable files.
func (o blockOwner) locate(top string) (file blockFile, block string) {
	file.path = top
	_, _ = slurm.Whole(top, func(pattern string) (all []byte, _ error) {
		paths, _ := filepath.Glob(pattern)
		if exists(pattern) {
			paths = []string{pattern}
		}
		for _, path := range paths {
			site, ours, _ := o.read(path)
			if block == "" && ours != "" {
				file, block = blockFile{path, path != top}, ours
			}
			all = append(all, site+"\n"...)
		}
		return all, nil
	})
	return file, block
}

// set replaces muster's block in a file. A file that muster created is removed with its block.
func (o blockOwner) set(c *Change, file blockFile, block string) error {
	path := file.path
	site, was, err := o.read(path)
	switch {
	case err != nil:
		return err
	case block == was:
		c.Files = append(c.Files, File{Path: path, Action: unchanged})
		return nil
	case site+block == "" && !file.included && !wasEmpty(path):
		return c.removeConfig(path)
	}
	return c.Edit(path, slurm.AddLines(site, block))
}

// wasEmpty reports whether a backup shows that the site had the file, with nothing in it.
func wasEmpty(path string) bool {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	backups, _ := filepath.Glob(path + backupInfix + "*")
	return slices.ContainsFunc(backups, func(b string) bool {
		st, err := os.Stat(b)
		return err == nil && st.Size() == 0
	})
}
