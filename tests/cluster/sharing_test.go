package cluster

import (
	"fmt"
	"os/exec"
	"runtime"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

func TestTasksMoveOnlyWhatTheyReadOfASIF(t *testing.T) {
	s, home := newDirectorySite(t), t.TempDir()
	const files, fileSize, size = 20, 4 << 20, 80 << 20
	s.source = home + "/root"
	for i := range files {
		s.write(fmt.Sprint(i), fileSize)
	}
	sif := s.fs.Source + "/app.sif"
	s.tree.ref = s.fs.Path + "/app.sif"
	outputOf(t, exec.Command("mksquashfs", s.source, home+"/fs", "-noD", "-mem", "64M"))
	tools.Apptainer(t, "sif", "new", sif)
	tools.Apptainer(t, "sif", "add", "--datatype", "4", "--parttype", "2", "--partfs", "1", "--groupid", "1",
		"--partarch", map[string]string{"amd64": "2", "arm64": "4"}[runtime.GOARCH], sif, home+"/fs")
	readTenth := func(h *lab.Host, mount string) error {
		return h.Command("sh", "-ec", `cmp "$0/3" "$1/3"; cmp "$0/14" "$1/14"`, s.source, mount).Run()
	}
	s.runInStep("0", home, readTenth)
	s.expectRead("the first step", size/10, size/5)
	s.runInStep("1", home, readTenth)
	s.expectRead("the second step", 0, size/20)
}
