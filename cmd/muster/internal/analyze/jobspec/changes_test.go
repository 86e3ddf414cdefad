package jobspec

import (
	"math/rand/v2"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// valuesOfN returns what a script's probes print in bash, and what the reader takes them to print.
func valuesOfN(t *testing.T, script string) (inBash, read []string) {
	t.Helper()
	out, err := exec.Command("bash", "-c", "exec 3>&1; probe() { echo \"$1\" >&3; }\n"+script+"\ntrue").Output()
	if err != nil {
		t.Fatalf("%s: %v", script, err)
	}
	err = newShell(reading{getenv: func(string) string { return "" }}, "").commands(script, func(c command) {
		if len(c.words) > 1 && c.words[0] == "probe" {
			read = append(read, c.words[1])
		}
	})
	if err != nil {
		t.Fatalf("%s: %v", script, err)
	}
	return strings.Fields(string(out)), read
}

func TestVariablesAreRightOrUnknown(t *testing.T) {
	changes := []string{
		"N=7", "N=$((N*2))", "((N+=3))", "((N--))", "((++N))", "let N=N*4", `let "N = N + 1"`, "let 'N++'", ": $((N<<=1))", "N+=1", "N=$M; M=9",
		"printf -v N %d 6", "read N <<<5", "read -r M N <<<'4 5'", "mapfile -t N <<<3", "N=8 true", "export N=4", "N=$(expr $N + 1)",
	}
	contexts := []string{
		"@", "{ @; } | cat", "true | { @; }", "( @ )", "{ @; } & wait", "cat <(@)", "f() { @; }; f", "f() { @; }; f | cat", "true && { @; }",
		"for i in 1 2; do probe $N; @; done", "for i in $(seq 2); do probe $N; @; done", "for ((i=0; i<2; i++)); do probe $N; @; done",
		"i=0; while ((i++ < 2)); do probe $N; @; done", "f() { @; }; i=0; until ((i++ == 2)); do probe $N; f; done",
		"seq 2 | while read i; do probe $N; @; done",
	}
	var scripts []string
	for _, context := range contexts {
		for _, change := range changes {
			scripts = append(scripts, strings.Replace(context, "@", change, 1))
		}
	}
	rng := rand.New(rand.NewPCG(1, 2))
	for _, first := range slices.Clone(scripts[:60]) {
		scripts = append(scripts, first+"\n"+scripts[rng.IntN(len(contexts)*len(changes))])
	}
	for _, script := range scripts {
		inBash, read := valuesOfN(t, "N=2 M=3\n"+script+"\nprobe $N")
		isUnknown := func(value string) bool { return strings.Contains(value, unknown) }
		last := read[len(read)-1]
		endsRightly := isUnknown(last) || last == inBash[len(inBash)-1]
		missesNone := slices.ContainsFunc(read, isUnknown) || slices.Equal(slices.Compact(read), slices.Compact(inBash))
		if !endsRightly || !missesNone {
			t.Errorf("%s\nN is %q, but %q in bash", script, read, inBash)
		}
	}
}

func TestLoopsKeepWhatTheyDoNotReplace(t *testing.T) {
	for _, body := range []string{"N=2", "export N", "N=5 true", `N="$N $i"`, `N+=" $i"`, "N+=($i)", "f", "M=$N"} {
		_, read := valuesOfN(t, "N=2; f() { local N=1; }; for i in $(seq 2); do probe $N; "+body+"; done")
		if !slices.Equal(read, []string{"2"}) {
			t.Errorf("%s: N is %q", body, read)
		}
	}
}

func TestOnlyZshExpandsAWholeArrayByItsName(t *testing.T) {
	for shell, nodes := range map[string]int{"bash": 0, "zsh": 2} {
		j, err := parse("#!/bin/"+shell+"\n#SBATCH -N8\nO=(--image=a -N2)\nsrun $O x", onlyPWD)
		if err != nil || j.Uses()[0].Nodes != nodes {
			t.Errorf("%s: %v, %+v", shell, err, j)
		}
	}
}
