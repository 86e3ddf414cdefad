package jobspec

import (
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

func editScript() (script string) {
	for _, value := range []string{"r.io/team/app:1.2", "/images/a.b.sif", "docker://a:1", "aaa"} {
		script += "V=" + value + "; S=.sif\n"
		for _, op := range []string{"#", "##", "%", "%%", "/", "//"} {
			for _, pattern := range []string{"a", "*a", "a*", `\/`, "*:", ":*", ".*", "[:.]", "?", "$S", `"$S"`, `"*"`, "#a", "%a", "docker:", "[^[:alnum:]]", "[[:alnum:]_]", "[![:space:]]*", "[!a-z]", "[z-a]", "[a-z][a-z]"} {
				script += "echo x${V" + op + pattern + "}\n"
				if op[0] == '/' {
					script += "echo x${V" + op + pattern + "/_}\n"
				}
			}
		}
		script += "echo x${V##*/}\necho x${V%/*}\necho x${V#docker://}\n"
	}
	return script
}

func TestEditsLikeBash(t *testing.T) {
	out, err := exec.Command("bash", "-c", editScript()).Output()
	if err != nil {
		t.Fatal(err)
	}
	want, known := strings.Fields(string(out)), 0
	lines := strings.Split(editScript(), "\n")
	err = newShell(reading{getenv: onlyPWD}, "").commands(editScript(), func(c command) {
		if got := c.words[1]; got == want[0] {
			known++
		} else if got != "x"+unknown {
			t.Errorf("%s is %q, but %q in bash", lines[c.line-1], got, want[0])
		}
		want = want[1:]
	})
	if all := strings.Count(editScript(), "echo"); err != nil || 3*known < 2*all {
		t.Errorf("%d of %d are known, %v", known, all, err)
	}
}

func FuzzEdits(f *testing.F) {
	for _, edit := range []string{"%.sif", "##*/", "//[^[:alnum:]]/_", "/[a-z]?/x", "#[]a]*"} {
		f.Add(edit)
	}
	f.Fuzz(func(t *testing.T, edit string) {
		_ = newShell(reading{getenv: onlyPWD}, "").commands("V=r.io/a:1.sif; echo ${V"+edit+"}", func(c command) {
			if slices.ContainsFunc(c.words, func(word string) bool { return len(word) > maxWord }) {
				t.Errorf("%q makes too long a word", edit)
			}
		})
	})
}

func TestLastChoiceOfAnImage(t *testing.T) {
	for script, want := range map[string]string{
		"case $1 in a) I=a:1 ;; *) I=b:1 ;; esac\nsrun --image=$I x":             "[b:1]",
		"T=1; if x; then T=2; fi; I=a:$T\nsrun --image=$I x":                     "[a:2]",
		"if x; then I=a:1; srun --image=$I x; else I=b:1; srun --image=$I x; fi": "[a:1 b:1]",
		"if x; then I=a:1; else I=$1; fi\nsrun --image=$I x":                     "[]",
	} {
		j, err := parse(eight+script, onlyPWD)
		if err != nil {
			t.Fatal(err)
		}
		chosen := j.WithLastChoice().Resized(16)
		refs, _ := chosen.Refs()
		isNoted := slices.ContainsFunc(chosen.Notes, func(note string) bool { return strings.Contains(note, "last value") })
		if _, err := j.Refs(); err == nil || fmt.Sprint(refs) != want || isNoted != (len(refs) > 0) {
			t.Errorf("%q: %v with the notes %q, want %s; without the assumption: %v", script, refs, chosen.Notes, want, err)
		}
	}
}
