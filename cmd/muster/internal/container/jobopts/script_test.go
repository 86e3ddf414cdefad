package jobopts

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

func TestAllowsScript(t *testing.T) {
	for lines, want := range map[string]bool{
		"srun python3 a.py":                                true,
		"cd x\n\ttime /usr/bin/srun -n2 a":                 true,
		"n=${#list[@]}; x=$(srun\\\n a)":                   true,
		"flux run a":                                       true,
		"mpirun muster -q exec 127.0.0.1:1/a b":            true,
		"singularity exec a.sif b":                         true,
		`bwrap --bind "${MUSTER_ROOTFS}" / a`:              true,
		"python3 a.py":                                     false,
		"python3 ~/srun-tests/srun.py":                     false,
		"mpirun ./a":                                       false,
		"#SBATCH -J srun\n# srun a\n  #srun a\nb # srun":   false,
		"./misrun; srunner; sbatch a; flux --parent batch": false,
		"module load apptainer\n./run; muster report 1":    false,
	} {
		if got := (Options{}).AllowsScript("#!/bin/sh\n" + lines); got != want {
			t.Errorf("%q: %v", lines, got)
		}
	}
	if o, err := Parse(Flags([]string{"--image-host-script"}), "/"); err != nil || !o.AllowsScript("python3 a.py") {
		t.Errorf("--image-host-script: %+v, %v", o, err)
	}
}

func TestSlurmHasTheSamePattern(t *testing.T) {
	header, err := os.ReadFile("../../../../../jobhooks/slurm/spank/script.h")
	joined := regexp.MustCompile(`"\n\t*"`).ReplaceAllString(string(header), "")
	if err != nil || !strings.Contains(joined, `"`+startsContainerPattern+`"`) {
		t.Errorf("script.h lacks startsContainerPattern (%v)", err)
	}
}
