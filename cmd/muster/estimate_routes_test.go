package main

import (
	"math"
	"os"
	"strings"
	"testing"
)

// The image has 1 GB. One pull takes 10 s and a conversion 10 s. Each of the 100 nodes gets 10 MB/s from the registry,
// and 20 MB/s from the file system. Unpacking takes 2.5 s.
func TestEstimateFollowsTheImage(t *testing.T) {
	const site = `--price 1 --rate 100MB/s --response-rate 1GB/s --origin-rate 1GB/s --shared-fs 2GB/s --touched 0.1 --squashfs-size 1
		--node-cores 10 --disk-rate 1GB/s`
	file := t.TempDir() + "/job.sbatch"
	for script, want := range map[string]struct{ seconds, pulls float64 }{
		"srun --container-image=$I x":                                          {100, 100},
		"srun --container-image=$I x; srun --container-image=$I y":             {102.5, 100},
		"srun -N1 --container-image=$I x":                                      {10, 1},
		"apptainer build a.sif docker://$I; srun apptainer run a.sif":          {25, 1},
		"enroot import -o a.sqsh docker://$I; srun --container-image=./a.sqsh": {70, 1},
		"srun shifter --image=$I x":                                            {5, 0},
		"srun apptainer run $NOT_SET/a.sif":                                    {5, 0},
	} {
		write(t, file, "#!/bin/sh\n#SBATCH -N 100\nI=127.0.0.1:1/app\n"+script)
		got := estimated(t, site, file, "app=1GB").Outcome("registry")
		if math.Abs(got.Median.Mid-want.seconds) > 0.01 || got.Egress.Mid != want.pulls*1e9 {
			t.Errorf("%s: %g s and %g bytes, want %+v", script, got.Median.Mid, got.Egress.Mid, want)
		}
	}
}

// The counts are the nodes on which Slurm runs each command after sbatch -N 100.
func TestHostsResizeAScriptLikeSbatch(t *testing.T) {
	file := t.TempDir() + "/job.sbatch"
	for _, directive := range []string{"-N 1", "-N 4", "-N 100", "-t 5"} {
		for command, pulls := range map[string]float64{
			"srun --container-image=$I x":                  100,
			"srun -N $SLURM_NNODES --container-image=$I x": 100,
			"srun -N1 -n1 --container-image=$I x":          1,
			"srun -N2 --container-image=$I x":              2,
			"apptainer exec docker://$I x":                 1,
		} {
			write(t, file, "#!/bin/sh\n#SBATCH "+directive+"\nI=127.0.0.1:1/app\n"+command)
			if got := estimated(t, "--price 1 --hosts 100", file, "app=1GB").Outcome("registry"); got.Egress.Mid != pulls*1e9 {
				t.Errorf("%s, %s: %g bytes, want %g pulls", directive, command, got.Egress.Mid, pulls)
			}
		}
	}
}

func TestHostsKeepTheRestOfAScript(t *testing.T) {
	file := t.TempDir() + "/job.sh"
	for script, want := range map[string]float64{
		"flux batch -N4 -o muster.image=$I/a job.sh":                                    100 * 1e9,
		"#SBATCH -N4\nsrun -N4 --container-image=$I/a x; srun --container-image=$I/b x": 4*1e9 + 100*2e9,
	} {
		write(t, file, "#!/bin/sh\n"+strings.ReplaceAll(script, "$I", "127.0.0.1:1"))
		sizes := []string{"a=1GB", "b=2GB"}[:strings.Count(script, "$I")]
		if got := estimated(t, "--price 1 --hosts 100 "+file, sizes...).Outcome("registry").Egress.Mid; got != want {
			t.Errorf("%s: %g bytes, want %g", script, got, want)
		}
	}
	write(t, file, "#!/bin/sh\n#PBS -l walltime=1:00:00\nmpirun apptainer run docker://127.0.0.1:1/a")
	if out, errs, _ := inProcess(t, "estimate", "--price", "1", "--hosts", "100", file, "1GB"); !strings.Contains(out, "#PBS directives are not read") {
		t.Error(out, errs)
	}
}

func TestEqualSizesStandForDifferentImages(t *testing.T) {
	file := t.TempDir() + "/job.sbatch"
	write(t, file, "#!/bin/sh\n#SBATCH -N4\nsrun --container-image=127.0.0.1:1/a x; srun -N2 --container-image=127.0.0.1:1/b x")
	if got := estimated(t, "--price 1", file, "1GB", "1GB").Outcome("registry").Egress.Mid; got != 6e9 {
		t.Errorf("%g bytes, want six pulls", got)
	}
}

func TestOrderOfAJobSetIsNoted(t *testing.T) {
	const pod = "template: {spec: {template: {spec: {containers: [image: '127.0.0.1:1/a']}}}}"
	file := t.TempDir() + "/set.yaml"
	for spec, want := range map[string]bool{
		"{replicatedJobs: [{POD}, {POD}]}":                                                 false,
		"{replicatedJobs: [{POD}, {POD}], startupPolicy: {startupPolicyOrder: InOrder}}":   true,
		"{replicatedJobs: [{name: a, POD}, {dependsOn: [{name: a, status: Ready}], POD}]}": true,
	} {
		write(t, file, "kind: JobSet\nspec: "+strings.ReplaceAll(spec, "POD", pod))
		if out, errs, code := inProcess(t, "estimate", "--price", "1", file, "1GB"); code != 0 || strings.Contains(out, "start one after another") != want {
			t.Error(spec, out, errs)
		}
	}
}

func TestOnlyKubernetesHasARamp(t *testing.T) {
	for file, want := range map[string]bool{"job.sbatch": false, "job-flux.json": false, "job-kubernetes.yaml": true} {
		if got := estimated(t, "--price 1 1GB", inputs+file).Outcome("prestaged").Slowest.High; (got > 0) != want {
			t.Errorf("%s has a ramp of %g s", file, got)
		}
		if got := estimated(t, "--price 1 --ramp 0.5 1GB", inputs+file).Outcome("prestaged").Slowest.Mid; got != 32 {
			t.Errorf("%s: 64 nodes at 0.5 s each take %g s", file, got)
		}
	}
}

// Behind a slow link, a faster disk changes nothing.
func TestEstimatePageMergesEqualRows(t *testing.T) {
	file := t.TempDir() + "/page.html"
	estimated(t, "--hosts 64 --price 1 --origin-rate 10MB/s 1GB --html", file)
	checkPage(t, file, ">without muster, local SSD<")
	if page, err := os.ReadFile(file); err != nil || strings.Count(string(page), "<svg") != 1 {
		t.Errorf("the page does not have one chart: %v", err)
	}
}

// The pull of 1 GB takes 10 s, and each later job unpacks for 2.5 s.
func TestPyxisUnpacksInEveryRun(t *testing.T) {
	file := t.TempDir() + "/job.sbatch"
	for _, line := range []string{"srun --container-image=127.0.0.1:1/app x", "#SBATCH --container-image=127.0.0.1:1/app\nx"} {
		write(t, file, "#!/bin/sh\n#SBATCH -N 1\n"+line)
		got := estimated(t, "--price 1 --rate 100MB/s --node-cores 10 --disk-rate 1GB/s --times 3", file, "app=1GB").Outcome("registry")
		if math.Abs(got.Median.Mid-15) > 0.01 {
			t.Errorf("%s: %g s, want 15", line, got.Median.Mid)
		}
	}
}

func TestEstimateSaysWhenARateCannotBeReached(t *testing.T) {
	e := estimated(t, "--price 1 --hosts 10 --rate 100MB/s --origin-rate 200MB/s 1GB")
	if !strings.Contains(strings.Join(e.Notes, " "), "only 20.0 MB/s per node") {
		t.Error(e.Notes)
	}
}
