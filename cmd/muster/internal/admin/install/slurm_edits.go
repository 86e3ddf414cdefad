package install

import (
	"slices"
	"strings"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// Sites also edit muster's own lines: they comment them out, add arguments, or copy them into a template without the markers.

// withoutLaunchers returns the site's configuration without copies of muster's lines, whose launchers still have to be written.
func (conf slurmConf) withoutLaunchers() slurm.Cluster {
	site := conf.site
	site.Conf = strings.Join(slices.DeleteFunc(strings.Split(site.Conf, "\n"), reLauncher.MatchString), "\n")
	return site
}

// editedSettings returns a block for slurm.conf without the lines that the site has copied or commented out.
func (conf slurmConf) editedSettings(c *Change, block string) (edited string) {
	installed := conf.wasInstalled()
	for line := range strings.Lines(block) {
		key, _, _ := strings.Cut(line, "=")
		switch {
		case slices.ContainsFunc(conf.site.Programs(key), conf.owner.isHook):
		case installed && !strings.Contains(conf.block, line) && commentedOut(conf.site.Conf, line):
			c.Note("%s stays commented out; to enable it, delete the comment and repeat this command", strings.TrimSpace(line))
		default:
			edited += line
		}
	}
	return edited
}

// wasInstalled reports whether slurm.conf has muster's block or names a hook, if only in a comment. Until then, a comment
// such as #BatchStartTimeout=60 is the site's own.
func (conf slurmConf) wasInstalled() bool {
	settings := reSetting.FindAllStringSubmatch(strings.NewReplacer("#", " ", "\n", " ").Replace(conf.site.Conf), -1)
	return conf.block != "" || slices.ContainsFunc(settings, func(m []string) bool {
		return strings.HasPrefix(m[3], "/") && conf.owner.isHook(m[3])
	})
}

// editedPlugin returns the block for plugstack.conf with the site's edits.
func (conf slurmConf) editedPlugin(c *Change, line string) string {
	fields := strings.Fields(line)
	if plugin, _ := conf.site.Plugin(); plugin == fields[1] {
		c.Note("the site's own line loads the plug-in, and is not updated; muster would write: %s", strings.TrimSpace(line))
		return ""
	}
	if conf.pluginBlock == "" {
		if commentedOut(conf.site.Plugstack, "optional "+fields[1]) || commentedOut(conf.site.Plugstack, "required "+fields[1]) {
			c.Note("the plug-in stays commented out; to enable it, delete the comment and repeat this command")
			return ""
		}
		return line
	}
	if conf.siteRequiresPlugin() {
		fields[0] = "required"
	}
	first, _, _ := strings.Cut(conf.pluginBlock, "\n")
	was := strings.Fields(first)
	for _, arg := range was[min(2, len(was)):] {
		key, _, _ := strings.Cut(arg, "=")
		i := slices.IndexFunc(fields, func(f string) bool { return strings.HasPrefix(f, key+"=") })
		switch {
		case key == "pyxis" || arg == "config="+conf.earlierConfig: // the flags decide
		case i < 0:
			fields = append(fields, arg)
		case fields[i] != arg:
			c.Note("the plug-in's argument %s becomes %s", arg, fields[i])
		}
	}
	return strings.Join(fields, " ") + "\n"
}

// siteRequiresPlugin reports whether the site has made the plug-in 'required'. muster does so only in place of a TaskProlog.
func (conf slurmConf) siteRequiresPlugin() bool {
	return strings.HasPrefix(conf.pluginBlock, "required") && slurm.Setting([]byte(conf.site.Conf+"\n"+conf.block), "TaskProlog") != ""
}

// commentedOut reports whether a comment line of text starts with the given words.
func commentedOut(text, words string) bool {
	want := strings.Fields(words)
	for line := range strings.Lines(text) {
		comment, ok := strings.CutPrefix(strings.TrimSpace(line), "#")
		have := strings.Fields(strings.TrimLeft(comment, "#"))
		if ok && len(have) >= len(want) && slices.Equal(have[:len(want)], want) {
			return true
		}
	}
	return false
}

// outsideBlocks lists the files of muster that the site's own lines name.
func (conf slurmConf) outsideBlocks() (files []string) {
	for _, k := range conf.owner.site.Keys() {
		for _, program := range conf.site.Programs(k.Name) {
			if conf.owner.isHook(program) {
				files = append(files, program)
			}
		}
	}
	if plugin, _ := conf.site.Plugin(); plugin != "" && plugin == conf.owner.site.Plugin {
		files = append(files, plugin)
	}
	return files
}
