package hostlist

import (
	"fmt"
	"path"
	"slices"
	"strings"
	"unicode"
)

// Items splits a list as people type it: at commas, semicolons and white space outside brackets.
func Items(text string) (items []string) {
	var item strings.Builder
	inside := false
	for _, r := range text {
		inside = r == '[' || inside && r != ']'
		if inside || r != ',' && r != ';' && !unicode.IsSpace(r) {
			item.WriteRune(r)
		} else if item.Len() > 0 {
			items = append(items, item.String())
			item.Reset()
		}
	}
	if item.Len() > 0 {
		items = append(items, item.String())
	}
	return items
}

// Normalize rewrites a list as people type it into the strict form.
func Normalize(text string) string {
	return strings.ReplaceAll(strings.Join(Items(text), ","), ", ", ",")
}

// ParseFile returns the hosts of a file, each once. Lines hold host lists or addresses; comments and the slot counts
// of an MPI hostfile are skipped.
func ParseFile(text string) (hosts []string, err error) {
	seen := map[string]bool{}
	text = strings.NewReplacer("\ufeff", "", "\r\n", "\n", "\r", "\n").Replace(text)
	for i, line := range strings.Split(text, "\n") {
		line, _, _ = strings.Cut(line, "#")
		for _, item := range Items(line) {
			if key, _, ok := strings.Cut(item, "="); ok && strings.HasSuffix(key, "slots") {
				continue
			}
			list, port, hasPort := strings.Cut(item, ":")
			names := []string{list}
			if !strings.Contains(port, ":") { // otherwise an IPv6 address
				if names, err = ExpandAll(Normalize(list)); err != nil {
					return nil, fmt.Errorf("line %d: %w", i+1, err)
				}
			}
			for _, name := range names {
				if hasPort {
					name += ":" + port
				}
				if !seen[name] {
					seen[name], hosts = true, append(hosts, name)
				}
			}
			if len(hosts) > MaxHosts {
				return nil, fmt.Errorf("line %d: %w: more than %d hosts", i+1, ErrInvalid, MaxHosts)
			}
		}
	}
	return hosts, nil
}

// Match reports whether name is among patterns, which are host lists and may have the wildcards of [path.Match].
// A bracket with a numeric range or list, such as [01-04] or [1,12], stands for numbers; any other for one character.
func Match(patterns []string, name string) bool {
	return slices.ContainsFunc(Items(Normalize(strings.Join(patterns, ","))), func(p string) bool { return match(p, name) })
}

func match(pattern, name string) bool {
	before, rest, _ := strings.Cut(pattern, "[")
	inside, after, closed := strings.Cut(rest, "]")
	if !closed {
		return glob(pattern, name)
	}
	parts, err := ranges(inside, true)
	accepts := func(word string) bool {
		n, notNumber := number(word)
		if notNumber == nil && slices.ContainsFunc(parts, func(p part) bool { return p.lo <= n && n <= p.hi && padded(n, p.width) == word }) {
			return true
		}
		return (err != nil || !strings.ContainsAny(inside, "-,")) && glob("["+inside+"]", word)
	}
	for i := range len(name) {
		for j := i + 1; j <= min(len(name), i+maxDigit) && glob(before, name[:i]); j++ {
			if accepts(name[i:j]) && match(after, name[j:]) {
				return true
			}
		}
	}
	return false
}

func glob(pattern, name string) bool {
	ok, err := path.Match(pattern, name)
	return ok && err == nil
}
