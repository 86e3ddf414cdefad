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

func TestScriptsOptionsKeepTheirDefaults(t *testing.T) {
	for _, loop := range []string{
		`while getopts i:n: o; do case $o in i) I=$OPTARG;; n) N=$OPTARG;; esac; done`,
		`while [ $# -gt 0 ]; do case $1 in -i) I=$2; shift;; -b) I=b;; esac; shift; done`,
	} {
		j, err := parse("#SBATCH -N8\nI=a N=2\n"+loop+"\nsrun -N$N --image=$I x", func(string) string { return "" })
		if err != nil {
			t.Fatal(err)
		}
		j = j.WithLastChoice()
		if len(j.Images) != 1 || j.Images[0].Ref != "a" || j.Images[0].Nodes != 2 || !strings.Contains(j.Notes[0], "no options") {
			t.Errorf("%s: %+v", loop, j)
		}
	}
}

func TestComponentsWithOnlyTasksGetNodes(t *testing.T) {
	const script = "#SBATCH -n130\n#SBATCH hetjob\n#SBATCH -n2\nsrun --het-group=0 --image=a x &\nsrun --het-group=1 --image=b y &\nwait"
	j, err := parse(script, func(string) string { return "" })
	if err != nil {
		t.Fatal(err)
	}
	j.AssumeNodes()
	if j.Nodes != 4 || len(j.Images) != 2 || j.Images[0].Nodes != 3 || j.Images[1].Nodes != 1 {
		t.Errorf("%+v", j)
	}
}

func TestOnlyTheScriptsOwnDefaultsAreAssumed(t *testing.T) {
	const loop = "while [ $# -gt 0 ]; do case $1 in -i) I=$2; shift;; %s esac; shift; done\n"
	for script, want := range map[string]string{ // without an image, it is refused
		"I=a.sif\n" + fmt.Sprintf(loop, "*) timeout 1h /usr/bin/srun x;;") + "srun apptainer run $I":        "",
		"I=a.sif\nwhile read l; do case $l in \"#\"*) ;; *) I=$l;; esac; done <list\nsrun apptainer run $I": "",
		"I=''\n" + fmt.Sprintf(loop, "") + "srun apptainer exec $I python train.py":                         "",
		"f() { I=a.sif\n" + fmt.Sprintf(loop, "") + "srun apptainer run $I; }\nf -i b.sif":                  "b.sif",
		"I=a.sif\n" + fmt.Sprintf(loop, "*) srun apptainer run b.sif;;") + "srun apptainer run $I":          "",
	} {
		j, err := parse("#SBATCH -N8\n"+script, func(string) string { return "" })
		if err != nil {
			t.Fatal(err)
		}
		if refs, err := j.WithLastChoice().Refs(); strings.Join(refs, " ") != want {
			t.Errorf("%s: %q, %v", script, refs, err)
		}
	}
}
