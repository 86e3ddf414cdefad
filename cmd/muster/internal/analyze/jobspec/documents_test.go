package jobspec

import (
	"os"
	"strings"
	"testing"
)

func TestImagesInAPodsCommandsAreNoted(t *testing.T) {
	const job = "{apiVersion: batch/v1, kind: Job, spec: {template: {spec: {containers: [{image: a, %s}]}}}}"
	const cluster = "{kind: MiniCluster, spec: {containers: [{image: a, %s}]}}"
	for _, c := range []struct {
		spec, fields string
		noted        bool
	}{
		{job, `command: [apptainer, exec, "docker://b", "true"]`, true},
		{job, `command: [singularity], args: [run, b.sif]`, true},
		{job, `command: [sh, -c], args: ["podman pull b"]`, true},
		{cluster, `command: singularity exec b.sif true`, true},
		{cluster, `commands: {pre: "singularity pull docker://b"}`, true},
		{job, `command: [python, run.py], name: "docker run b"`, false},
	} {
		j, err := parse(strings.Replace(c.spec, "%s", c.fields, 1), os.Getenv)
		if err != nil {
			t.Fatal(err)
		}
		if noted := strings.Contains(j.whatWasSkipped(), "a pod's own commands"); noted != c.noted {
			t.Errorf("%s: the notes are %q", c.fields, j.Notes)
		}
	}
}
