package slurm_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func TestGuardMustBeReached(t *testing.T) {
	const guard = "exec /usr/lib/muster/slurm/task-prolog\n"
	installed := site.Plan(slurm.Cluster{}, site.Keys())
	c := slurm.Cluster{Version: slurm.ParseVersion("24.11.5"), Conf: installed.Conf + "TaskProlog=/site/t", Plugstack: installed.Plugstack}
	for script, want := range map[string]string{
		"echo export A=1\n" + guard:          "[]",
		"echo export A=1\nexit 0\n" + guard:  "fail TaskProlog=/site/t never reaches",
		"# " + guard:                         "fail TaskProlog=/site/t does not call",
		"[ -n \"$GPUS\" ] || exit\n" + guard: "warn TaskProlog=/site/t can succeed without",
	} {
		found := c.Check(func(string) error { return nil }, func(path string) ([]byte, error) {
			if path == "/site/t" {
				return []byte("#!/bin/bash\n" + script), nil
			}
			return []byte("muster"), nil
		})
		if len(found) > 1 || !strings.Contains(fmt.Sprint(found), want) {
			t.Errorf("%q: got %v, want %q", script, found, want)
		}
	}
}

func TestPrivateDirs(t *testing.T) {
	for _, x := range []struct {
		conf, file string
		want       []string
	}{
		{"", "Dirs=/tmp", nil},
		{"JobContainerType=job_container/tmpfs", "BasePath=/j # Dirs=/x", []string{"/tmp", "/dev/shm"}},
		{"JobContainerType=job_container/tmpfs", "BasePath=/j Dirs=/var/tmp,/local\r\n", []string{"/var/tmp", "/local"}},
		{"NamespaceType=namespace/linux", "defaults:\n  dirs: \"/tmp,/x\"\n", []string{"/tmp", "/x"}},
	} {
		if got := (slurm.Cluster{Conf: x.conf}).PrivateDirs(func(string) []byte { return []byte(x.file) }); !slices.Equal(got, x.want) {
			t.Errorf("%+v: got %q", x, got)
		}
	}
}
