package slurm

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
)

var (
	reComment = regexp.MustCompile(`(^|[^\\])#.*`)
	rePair    = regexp.MustCompile(`([\w.]+)\s*=\s*(?:"([^"]*)"|(\S*))`)
)

// lines calls each for the logical lines of slurm.conf: without comments, and joined after a backslash.
func lines(conf []byte, each func(string)) {
	whole := ""
	for line := range strings.Lines(strings.TrimPrefix(string(conf), "\ufeff")) {
		if strings.Contains(line, "#") {
			line = strings.ReplaceAll(reComment.ReplaceAllString(line, "$1"), `\#`, "#")
		}
		line, continued := strings.CutSuffix(strings.TrimRight(line, " \t\r\n"), `\`)
		if whole += line; !continued {
			each(strings.TrimSpace(whole))
			whole = ""
		}
	}
	each(strings.TrimSpace(whole))
}

// Settings returns every value of a key of slurm.conf, in order. Keys are case-insensitive, and a line may have several.
// Included files are not read: see Whole.
func Settings(conf []byte, key string) (values []string) {
	key = strings.ToLower(key)
	lines(conf, func(line string) {
		if !strings.Contains(strings.ToLower(line), key) {
			return
		}
		for _, pair := range rePair.FindAllStringSubmatch(line, -1) {
			name := strings.ToLower(pair[1])
			if name == key {
				values = append(values, pair[2]+pair[3])
			}
			if name == "nodename" || name == "partitionname" { // the rest describes that node or partition
				return
			}
		}
	})
	return values
}

// Setting returns the last value of a key, which is the one that counts for most keys, or "".
func Setting(conf []byte, key string) string {
	if values := Settings(conf, key); len(values) > 0 {
		return values[len(values)-1]
	}
	return ""
}

// hasFlag reports whether a comma-separated list contains flag.
func hasFlag(list, flag string) bool {
	return strings.Contains(","+strings.ToLower(list)+",", ","+strings.ToLower(flag)+",")
}

// maxIncludes bounds files that include each other.
const maxIncludes = 1000

// Whole returns slurm.conf with each included file in its place. read reads a file.
func Whole(file string, read func(path string) ([]byte, error)) ([]byte, error) {
	var b strings.Builder
	files := 0
	var add func(file string) error
	add = func(file string) error {
		if files++; files > maxIncludes {
			return fmt.Errorf("%s: more than %d files include each other", file, maxIncludes)
		}
		text, err := read(file)
		if err != nil {
			return err
		}
		for line := range strings.Lines(strings.TrimPrefix(string(text), "\ufeff")) {
			f := strings.Fields(line)
			if len(f) < 2 || !strings.EqualFold(f[0], "include") {
				b.WriteString(line)
				continue
			}
			path := f[1]
			if strings.Contains(path, "%c") {
				path = strings.ReplaceAll(path, "%c", strings.ToLower(Setting([]byte(b.String()), "ClusterName")))
			}
			if !filepath.IsAbs(path) {
				path = filepath.Join(filepath.Dir(file), path)
			}
			if err := add(path); err != nil {
				return err
			}
			b.WriteString("\n")
		}
		return nil
	}
	err := add(file)
	return []byte(b.String()), err
}

// The markers around muster's block. beginNL says that the site's text did not end with a newline.
const (
	begin   = "# muster: begin (written by 'muster install slurm', removed by 'muster install slurm --undo')\n"
	beginNL = "# muster: begin, with the new line before it (written by 'muster install slurm', removed by 'muster install slurm --undo')\n"
	end     = "# muster: end\n"
)

// The markers as editors may have saved them.
var (
	reBegin = regexp.MustCompile(`(?m)^\x{feff}?[ \t]*# muster: begin(,?).*\n?`)
	reEnd   = regexp.MustCompile(`(?m)^[ \t]*# muster: end[ \t\r]*$\n?`)
)

// AddLines appends muster's block to conf, which must not have one.
func AddLines(conf, ours string) string {
	switch {
	case ours == "":
		return conf
	case conf != "" && !strings.HasSuffix(conf, "\n"):
		return conf + "\n" + beginNL + ours + end
	}
	return conf + begin + ours + end
}

// Split separates conf into the site's text, byte for byte, and the lines of muster's block.
func Split(conf string) (site, ours string, err error) {
	from := reBegin.FindStringSubmatchIndex(conf)
	if from == nil {
		return conf, "", nil
	}
	before, rest := conf[:from[0]], conf[from[1]:]
	to := reEnd.FindStringIndex(rest)
	if to == nil {
		return conf, "", fmt.Errorf("end marker %q is missing: restore it after the last line of the muster block", strings.TrimSpace(end))
	}
	after := rest[to[1]:]
	if addedNewline := from[3] > from[2]; addedNewline && after == "" {
		before = strings.TrimSuffix(before, "\n")
	}
	return before + after, strings.ReplaceAll(rest[:to[0]], "\r\n", "\n"), nil
}
