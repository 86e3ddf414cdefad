package jobspec

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestNotesScriptsThatMayStartContainers(t *testing.T) {
	dir := t.TempDir()
	for name, text := range map[string]string{
		"run-app": "#!/bin/bash\nexec apptainer exec a.sif \"$@\"\n", "launch.py": "run(['podman', 'run', image])\n",
		"solve": "#!/bin/bash\nexec solver\n", "notes": "apptainer is installed\n",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	for command, want := range map[string]string{
		"srun ./run-app x": "run-app", "cd /; mpirun -np 8 run-app": "run-app", "python launch.py": "launch.py", "./solve notes": "",
		"cd /; PATH=/none; run-app": "", "export PATH=$PWD:/none; cd /; run-app": "run-app",
	} {
		j, err := parse(eight+command, func(name string) string { return map[string]string{"PWD": dir, "PATH": dir}[name] })
		if err != nil {
			t.Fatal(err)
		}
		if notes := strings.Join(j.Notes, " "); !strings.Contains(notes, want) || (notes == "") != (want == "") {
			t.Errorf("%s: the notes are %q, want %q", command, notes, want)
		}
	}
}

func TestActivateStartsNoContainer(t *testing.T) {
	for command, isNoted := range map[string]bool{`eval "$(muster activate)"`: false, `eval $(/usr/bin/muster activate)`: false, `eval "$(site-env)"`: true} {
		j, err := parse(eight+command, func(string) string { return "" })
		if err != nil || len(j.Notes) > 0 != isNoted {
			t.Errorf("%s: %+v, %v", command, j, err)
		}
	}
}
