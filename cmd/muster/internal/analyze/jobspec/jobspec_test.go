package jobspec

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

const (
	bash  = "#!/bin/bash\n"
	eight = bash + "#SBATCH -N8\n"
	podOf = "template: {spec: {containers: [image: "
)

// examples give "nodes seconds images", or part of the error.
var examples = []struct{ text, want string }{
	{bash + "#SBATCH -N4 -t 90 --image a:1 # -N8\nsrun x\n#SBATCH -N9", "4 5400 [{a:1 0}]"},
	{bash + "#SBATCH --exclusive -n 17 --ntasks-per-node=8 -t 1-12 --comment='a b image=a:1'", "3 129600 [{a:1 0}]"},
	{bash + "#SBATCH -w n[0-15] --time=10:30 --container-image=me@nvcr.io#nvidia/pytorch:24", "16 630 [{nvcr.io/nvidia/pytorch:24 1}]"},
	{bash + "#SBATCH -N 16 --container-image=a:1\nsrun x", "16 0 [{a:1 0}]"},
	{bash + "#SBATCH -N1 --image=a\n#SBATCH hetjob\n#SBATCH -N8 --image=b", "9 0 [{b 8} {a 1}]"},
	{bash + "#SBATCH -N 2-4\nT=1\nexport I=\"a:$T\"\nsrun -l --mpi pmix \\\n --container-image \"${I}\" x --image=cat.png", "2 0 [{a:1 0}]"},
	{bash + ": \"${I:=a:1}\"\ndeclare -a A=(\n--container-image $I\n)\ntime srun $MORE \"${A[@]}\" x", "0 0 [{a:1 0}]"},
	{bash + "#SBATCH -N8\nsrun -N1 --image=a x\nsrun --image=none x\nsrun apptainer exec --nv docker://b x", "8 0 [{b 0} {a 1}]"},
	{eight + "#SBATCH --image=a --image-mount=/m:/model\nsrun -N2 --image-mount ./n:/n,b:1:/b --image-mount=$1:/c x", "8 0 [{/m 0} {a 0} {./n 2} {b:1 2}]"},
	{bash + "#flux: -N4 -t 2h\nflux run -N4 -o muster.image=a x", "4 7200 [{a 0}]"},
	{bash + "cat <<X\nsrun --image=a x\nX\necho srun --image=b x", "names no container image"},
	{bash + "srun --image=$1 x", "line 2: the image"},
	{bash + "I=a\nif x; then I=b; fi\nsrun --image=$I x", "line 4: the image"},
	{bash + "#SBATCH --nodes=$N", "line 2: --nodes"},
	{bash + "#SBATCH --time=soon", "line 2"},
	{"resources: [{type: slot, count: 2, with: [{type: node, count: {min: 3}}]}]\nattributes: {system: {muster: {image: a}}}", "6 0 [{a 0}]"},
	{"kind: Service\n---\nkind: Job\nspec: {parallelism: 9, completions: 4, template: {spec: {initContainers: [image: a]}}}\n---", "4 0 [{a 0}]"},
	{`kind: JobSet
spec:
  replicatedJobs:
  - template: {spec: {template: {spec: {containers: [image: a]}}}}
  - replicas: 2
    template: {spec: {parallelism: 4, activeDeadlineSeconds: 60, template: {spec: {containers: [image: b, image: b]}}}}`, "9 60 [{b 8} {a 1}]"},
	{"kind: MiniCluster\nspec: {size: 2.5}", "line 2"},
	{"kind: Job\nspec: {}\n---\nkind: Job\nspec: {}", "found 2 jobs"},

	{eight + "module load singularity gcc\nmpirun -np 8 /opt/bin/singularity -q exec -B x.sif -o o.img --nv app.simg cp a.sif b", "8 0 [{app.simg 0}]"},
	{eight + "srun -N2 apptainer run oras://r.io/a:1 : -N3 apptainer exec sandbox x", "8 0 [{./sandbox 3} {oras://r.io/a:1 2}]"},
	{eight + "I=docker://a\nsrun -N2 bash -lc \"cd /; apptainer exec $I x\"\neval 'srun ./b.sif'", "8 0 [{./b.sif 0} {a 2}]"},
	{eight + "apptainer pull docker://r.io/a:1\napptainer build b.sif docker://b\nsrun apptainer exec ./a_1.sif x", "8 0 [{r.io/a:1 0} {b 1}]"},
	{eight + "apptainer instance start a.sif db\napptainer exec instance://db x", "8 0 [{a.sif 1}]"},
	{eight + "cd /images\n(cd other)\napptainer exec a.sif x\nsrun --image=$(pwd)/b.sqsh x", "8 0 [{/images/b.sqsh 0} {/images/a.sif 1}]"},
	{eight + "cd sub\napptainer exec $SLURM_SUBMIT_DIR/a.sif x\napptainer exec b.sif x", "8 0 [{/submit/a.sif 1} {./sub/b.sif 1}]"},
	{eight + "apptainer exec $FLAGS a.sif x", "8 0 [{a.sif 1}]"},
	{eight + "srun --image=a x\nsrun apptainer exec \"$IMAGE\" x", `line 4: the image "$IMAGE"`},
	{eight + "srun --image=a x\napptainer exec --new-flag b x", "line 4: Apptainer's arguments"},
	{eight + "apptainer exec library://a x", "line 3: muster cannot read"},
	{`{apiVersion: kubeflow.org/v1, kind: PyTorchJob, spec: {runPolicy: {activeDeadlineSeconds: 60}, pytorchReplicaSpecs: {
		Master: {` + podOf + `a]}}}, Worker: {replicas: 63, ` + podOf + `a]}}}}}}`, "64 60 [{a 0}]"},
	{`{apiVersion: kubeflow.org/v1alpha1, kind: MPIJob, spec: {gpus: 8, template: {spec: {containers: [{image: a}]}}}}`, "the job has no replica specs"},
	{`{apiVersion: kubeflow.org/v2beta1, kind: MPIJob, spec: {slotsPerWorker: 8, mpiReplicaSpecs: {
		Launcher: {` + podOf + `a]}}}, Worker: {replicas: 4, ` + podOf + `b]}}}}}}`, "5 0 [{b 4} {a 1}]"},
	{"{apiVersion: trainer.kubeflow.org/v1alpha1, kind: TrainJob, spec: {trainer: {image: a, numNodes: 4}}}", "4 0 [{a 0}]"},
	{"{apiVersion: trainer.kubeflow.org/v1alpha1, kind: TrainJob, spec: {trainer: {numNodes: 4}}}", "from its runtime"},
	{"{apiVersion: batch.volcano.sh/v1alpha1, kind: Job, spec: {tasks: [{replicas: 64, " + podOf + "a]}}}]}}", "64 0 [{a 0}]"},
	{"{apiVersion: other.io/v1, kind: Job, spec: {" + podOf + "a]}}}}", "only Job of other.io/v1"},
	{"{kind: Job, spec: {" + podOf + "a], volumes: [{name: tmp}, {image: {reference: model}}]}}}}", "1 0 [{a 0} {model 0}]"},
	{"{kind: LeaderWorkerSet, spec: {replicas: 2, leaderWorkerTemplate: {size: 4, workerTemplate: {spec: {containers: [image: a]}}}}}", "8 0 [{a 0}]"},
	{`{kind: LeaderWorkerSet, spec: {replicas: 2, leaderWorkerTemplate: {size: 4,
		leaderTemplate: {spec: {containers: [image: a]}}, workerTemplate: {spec: {containers: [image: b]}}}}}`, "8 0 [{b 6} {a 2}]"},
	{`{kind: RayJob, spec: {activeDeadlineSeconds: 60, rayClusterSpec: {headGroupSpec: {` + podOf + `a]}}}, workerGroupSpecs: [
		{minReplicas: 2, numOfHosts: 4, ` + podOf + `b]}}}, {replicas: 9, maxReplicas: 3, ` + podOf + `a]}}}]}}}`, "12 60 [{b 8} {a 4}]"},
	{"{kind: RayJob, spec: {clusterSelector: {a: b}}}", "existing cluster"},
	{"{kind: RayJob, spec: {}}\n---\n{kind: Job, spec: {" + podOf + "a]}}}}", "1 0 [{a 0}]"},
	{"# images\nr.io/a:1\nr.io/b:2", "lists of images are not read"},
}

func TestSkippedPartsAreReported(t *testing.T) {
	const script = eight + "srun --image=a ./in-image.sh\n"
	for text, want := range map[string]string{
		script + "singularity --version\necho docker run\npython x.py": "",
		script + "srun podman run b":                                   "Line 4: containers that podman",
		script + "nextflow run x -profile singularity":                 "Line 4: containers that nextflow",
		script + "source env\nsrun ./step.sh":                          "not counted: env, step.sh.",
		script + "srun $OPTIONS x":                                     "Line 4: $OPTIONS",
		script + "export RUN='apptainer exec b'\npython x.py":          "The command in $RUN",
		script + "echo apptainer run b.sif x | parallel":               "Line 4: a command is written",
		script + "$RUN x":                                              "Line 4: $RUN",
		script + "$(find-a-runtime) exec b.sif x":                      `Line 4 names "b.sif"`,
		script + "tool 'apptainer exec b x'":                           "Line 4: a command in quotes",
		script + "bash -c 'if'":                                        "Line 4: a command in quotes",
		script + "A='eval $A; eval $A'; eval $A":                       "Line 4: a command in quotes",
		script + "bash <<X\napptainer exec $B x\nX":                    "Line 4: the containers in a here-document",
		script + "apptainer build b.sif b.def":                         `Line 4: what building from "b.def"`,

		script + "flux batch -N2 next":                     "not counted: next.",
		script + "flux --parent batch -o muster.image=b x": "Line 4 submits a separate job",
		script + "flux run -o $OPTION x":                   "Line 4: $OPTION",
		script + "flux batch <<X\nmuster run b x\nX":       "Line 4: the containers in a here-document",
		fluxEight + "x\n#flux: -N2":                        "would refuse this script (line 4",
		fluxEight + "##flux: -N2":                          "would refuse this script (line 3",

		"{kind: Job, spec: {}}\n---\n{kind: Deployment, metadata: {name: db}, spec: {" + podOf + "b]}}}}": "Deployment db",
	} {
		j, err := parse(text, onlyPWD)
		if err != nil {
			t.Fatalf("%s: %v", text, err)
		}
		if got := strings.Join(j.skipped, " "); !strings.Contains(got, want) || want == "" && got != "" || !slices.Equal(j.skipped, slices.DeleteFunc(j.Notes, isPodsNote)) {
			t.Errorf("%s\nreports %q; want %q", text, got, want)
		}
	}
}

func isPodsNote(note string) bool { return note == podsNote }

func TestExpandWarnsOfSkippedParts(t *testing.T) {
	file := t.TempDir() + "/job.sh"
	if err := os.WriteFile(file, []byte(eight+"srun --image=a x\ndocker run b"), 0o600); err != nil {
		t.Fatal(err)
	}
	var warnings []string
	refs, err := Expand([]string{file}, func(text string) { warnings = append(warnings, text) })
	if err != nil || !slices.Equal(refs, []string{"a"}) || len(warnings) != 1 || !strings.HasPrefix(warnings[0], file+": Line 4") {
		t.Errorf("%q, %q, %v", refs, warnings, err)
	}
}

func onlyPWD(name string) string { return map[string]string{"PWD": "/submit"}[name] }

func outline(j *Job) string {
	var images []string
	for _, i := range j.Images {
		images = append(images, fmt.Sprintf("{%s %d}", i.Ref, i.Nodes))
	}
	return fmt.Sprint(j.Nodes, j.TimeLimit, images)
}

func TestParse(t *testing.T) {
	for _, e := range slices.Concat(examples, fluxExamples) {
		j, err := parse(e.text, onlyPWD)
		if err == nil {
			_, err = j.Refs()
		}
		if err != nil && !strings.Contains(err.Error(), e.want) || err == nil && outline(j) != e.want {
			t.Errorf("%s\ngives %+v, %v; want %s", e.text, j, err, e.want)
		}
	}
}

func TestIsFile(t *testing.T) {
	t.Chdir(t.TempDir())
	for name, text := range map[string]string{"job": examples[0].text, "run.sub": "#!/bin/sh\n#SBATCH --exclusive\nsrun --container-image=$CONT x", "debian": "notes", "a.sif": "#!/usr/bin/env run-singularity\n\x00"} {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for arg, want := range map[string]bool{"job": true, "run.sub": true, "typo.sbatch": true, "debian": false, "./a.sif": false, "org/acme.sh": false} {
		if IsFile(arg) != want {
			t.Errorf("IsFile(%q) is not %v", arg, want)
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, e := range slices.Concat(examples, fluxExamples) {
		f.Add(e.text)
	}
	for _, e := range routeExamples {
		f.Add(eight + e.script)
	}
	f.Fuzz(func(t *testing.T, text string) {
		j, err := parse(text, onlyPWD)
		if err == nil && slices.ContainsFunc(j.Images, func(i Image) bool { return i.Ref == "" || i.Nodes < 0 || i.Nodes > j.Nodes }) {
			t.Errorf("%+v", j)
		}
	})
}

// A failed download leaves text in an image file. The error must be about the image.
func TestDamagedImageIsNoJobFile(t *testing.T) {
	file := t.TempDir() + "/app.sif"
	if err := os.WriteFile(file, []byte("404 not found\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	if IsFile(file) {
		t.Error("taken for a job file")
	}
}

func TestReadinessIsNoted(t *testing.T) {
	for text, want := range map[string]bool{
		"#SBATCH --image=a --image-ready=complete\nsrun true": true,
		"srun --image=a --image-ready warm true":              true,
		"srun --image=a --image-ready=mounted true":           false,
	} {
		j, err := parse("#!/bin/sh\n#SBATCH -N2\n"+text, onlyPWD)
		if err != nil || strings.Contains(strings.Join(j.Notes, " "), "--image-ready") != want {
			t.Errorf("%s: %+v, %v", text, j, err)
		}
	}
}

func TestPodAssumptionsAreNoted(t *testing.T) {
	const head = "rayClusterSpec: {headGroupSpec: {" + podOf + "a]}}}}}}"
	for _, c := range []struct {
		text, note string
		want       bool
	}{
		{"{kind: Job, spec: {template: {spec: {containers: [{image: a, imagePullPolicy: Never}]}}}}", "never pulls", true},
		{"{kind: Job, spec: {template: {spec: {containers: [{image: a, imagePullPolicy: Always}]}}}}", "never pulls", false},
		{"{kind: RayJob, spec: {" + head, "submitter", true},
		{"{kind: RayJob, spec: {submissionMode: HTTPMode, " + head, "submitter", false},
	} {
		j, err := parse(c.text, onlyPWD)
		if err != nil || strings.Contains(strings.Join(j.Notes, " "), c.note) != c.want {
			t.Errorf("%s: %+v, %v", c.text, j, err)
		}
	}
}
