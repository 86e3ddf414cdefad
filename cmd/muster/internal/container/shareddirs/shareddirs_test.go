package shareddirs

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/runtime"
)

// makeTree returns a directory with others in it, and a link to a/sub.
func makeTree(t *testing.T) string {
	top, err := filepath.EvalSymlinks(t.TempDir())
	for _, name := range []string{"a/sub", "ab", "with space", "x,y", "v:1", "cache=ab"} {
		err = errors.Join(err, os.MkdirAll(top+"/"+name, 0o755))
	}
	err = errors.Join(err, os.Symlink("a/sub", top+"/link"), os.WriteFile(top+"/file", nil, 0o644))
	if err != nil {
		t.Fatal(err)
	}
	return top
}

func TestParse(t *testing.T) {
	top := makeTree(t)
	for _, tt := range []struct{ value, unserved, warning string }{
		{"", "", ""},
		{" :, ", "", ""},
		{top + "/a/", "/a", ""},
		{"a:./ab", "/a|/ab", ""},
		{"ab, a,a/:a/sub:link", "/a|/ab", ""},
		{"link", "/a/sub", ""},
		{"link/..", "/a", ""},
		{"~/sub", "/a/sub", ""},
		{"with space:x,y,v:1:ab", "/ab|/v:1|/with space|/x,y", ""},
		{"gone:a:gone/", "/a", "/gone: no such file or directory"},
		{"cache=x,y:ab, cache=a", "cache=/a|/ab|cache=/x,y", ""},
		{"cache=~/sub", "cache=/a/sub", ""},
		{"a:cache=a/", "cache=/a", ""},
		{"a:cache=link", "cache=/a", ""},
		{"cache=ab", "/cache=ab", ""},
		{"cache=", "", "/cache=: no such file or directory"},
		{"cache=gone", "", "/gone: no such file or directory"},
		{"file", "", "/file: not a directory"},
		{"/", "", "/: programs need the node's own /dev"},
	} {
		l := Parse([]string{tt.value}, top, top+"/a")
		var unserved []string
		for _, d := range l.Unserved() {
			unserved = append(unserved, d.String())
		}
		if got := strings.ReplaceAll(strings.Join(unserved, "|"), top, ""); got != tt.unserved {
			t.Errorf("%q: mounts on %q, want %q", tt.value, got, tt.unserved)
		}
		got := strings.NewReplacer(top, "", "ignoring the shared directory ", "").Replace(strings.Join(l.Warnings, "|"))
		if got != tt.warning {
			t.Errorf("%q: warnings %q, want %q", tt.value, got, tt.warning)
		}
		if nested := Parse([]string{l.String()}, "/proc", ""); !slices.Equal(nested.Dirs, l.Dirs) {
			t.Errorf("%q: a nested command gets %v, want %v", tt.value, nested.Dirs, l.Dirs)
		}
	}
}

func TestBinds(t *testing.T) {
	top := makeTree(t)
	for _, tt := range []struct{ value, userTarget, want string }{
		{"a/sub:a:ab", "/other", "/a:/a:ro /ab:/ab:ro"},
		{"link", "/other", "/a/sub:/link:ro /a/sub:/a/sub:ro"},
		{"a:ab", "/a", "/ab:/ab:ro"},
		{"a", "/a/sub", "/a:/a:ro"},
		{"a:ab", "", ""},
		{"link:cache=a:ab", "/other", "/a/sub:/link /a:/a /ab:/ab:ro"},
	} {
		var binds []string
		for _, b := range Parse([]string{tt.value}, top, "").Binds([]runtime.Bind{{Target: top + tt.userTarget}}) {
			binds = append(binds, strings.ReplaceAll(b.String(), top, ""))
		}
		if got := strings.Join(binds, " "); got != tt.want {
			t.Errorf("%q beside a bind mount on %q: %q, want %q", tt.value, tt.userTarget, got, tt.want)
		}
	}
}

// Whichever files exist, only separators and blanks are dropped.
func FuzzSplit(f *testing.F) {
	f.Add("a:b,c : d", "b,c ")
	f.Add("::,", ":")
	f.Fuzz(func(t *testing.T, list, existing string) {
		names := split(list, func(name string) bool { return name == existing })
		letters := func(s string) string {
			return strings.Map(func(r rune) rune {
				if r < 'a' || r > 'z' {
					return -1
				}
				return r
			}, s)
		}
		if slices.Contains(names, "") || letters(strings.Join(names, ":")) != letters(list) {
			t.Errorf("%q is split into %q", list, names)
		}
	})
}
