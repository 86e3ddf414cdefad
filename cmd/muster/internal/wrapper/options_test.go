package wrapper

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
)

func TestReadsVariablesOfRealProgram(t *testing.T) {
	apptainer14, apptainer11 := apptainer.Site{Release: 104}, apptainer.Site{Release: 101}
	singularity := apptainer.Site{Singularity: true, Release: 401}
	for _, tt := range []struct {
		site            apptainer.Site
		flag, env, want string
	}{
		{apptainer14, "userns", "APPTAINER_UNSHARE_USERNS=1", "1"},
		{singularity, "userns", "APPTAINER_USERNS=1", ""},
		{apptainer14, "tmpdir", "SINGULARITY_TMPDIR=b APPTAINER_TMPDIR=a", "a"},
		{singularity, "tmpdir", "SINGULARITY_TMPDIR=b APPTAINER_TMPDIR=a", "b"},
		{apptainer14, "tmpdir", "SINGULARITY_TMPDIR=b APPTAINER_TMPDIR=", ""},
		{apptainer14, "platform", "SINGULARITY_PLATFORM=linux/arm64", ""},
		{singularity, "platform", "SINGULARITY_PLATFORM=linux/arm64", "linux/arm64"},
		{apptainer14, "arch-variant", "APPTAINER_PULL_ARCH_VARIANT=8", "8"},
		{apptainer14, "docker-username", "DOCKER_USERNAME=me", "me"},
		{apptainer14, "docker-username", "DOCKER_USERNAME=me APPTAINER_DOCKER_USERNAME=own", "own"},
		{apptainer11, "docker-username", "DOCKER_USERNAME=me", ""},
	} {
		t.Run(tt.env, func(t *testing.T) {
			for variable := range strings.FieldsSeq(tt.env) {
				name, value, _ := strings.Cut(variable, "=")
				t.Setenv(name, value)
			}
			if got := (options{cmdline.Command{Verb: "pull"}, tt.site}).value(tt.flag); got != tt.want {
				t.Errorf("%+v: got %q", tt, got)
			}
		})
	}
}
