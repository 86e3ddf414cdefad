package slurm_test

import (
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/parallelfs"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

func TestArraysShareASIF(t *testing.T) {
	if os.Getenv("MUSTER_LONG") == "" {
		t.Skip("runs 48 jobs; set MUSTER_LONG=1")
	}
	const used = 48 << 20
	apptainer := tools.Dir(t, "apptainer")
	fs, err := parallelfs.NewShared(5) // with the controller
	if err := errors.Join(err, os.Chmod("/dev/fuse", 0o666)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(fs.Close)
	c := newCluster(t, slurm.Options{Nodes: 4})
	c.must(errors.Join(fs.Attach(c.Lab), os.Chmod(fs.Source, 0o777)))
	var files []images.Entry
	for i := range 12 { // unused data follows each used file, where read-ahead would reach it
		data := make([]byte, used/6)
		rand.Read(data)
		files = append(files, images.File(fmt.Sprintf("%02d.%s", i, []string{"used", "other"}[i%2]), string(data)))
	}
	ref := c.pushWith("app", files, "/bin/sh", "/usr/bin/cksum")
	c.ok("sh", "-c", fmt.Sprintf("MUSTER_ORIGIN_PLAIN_HTTP='*' MUSTER_RUN_SHARE=false MUSTER_STORE_DIR=$HOME/login %s pull %s %s/app.sif", binary, ref, fs.Source))
	script := fmt.Sprintf(`#!/bin/sh
		export PATH=$PATH:%s/bin MUSTER_AGENT_SOCKET=%s/here/agent.sock MUSTER_STORE_DIR=%[2]s/here/containers/cache MUSTER_RUN_SHARE_FILES=true
		eval "$(%s activate)"
		apptainer exec %s/app.sif /bin/sh -c '/usr/bin/cksum /*.used'`, apptainer, c.Dir, binary, fs.Path)
	c.must(os.WriteFile(c.Users[0].Home+"/task", []byte(script), 0o755))
	for array, limit := range []int64{used * 12 / 10, used / 10} {
		fs.Take()
		c.same(c.ok("sh", "-c", `sbatch -Q --wait --array=1-24 -c2 -o %a.out task; cat *.out | grep '\.used' | sort | uniq -c | awk '$1 == 24' | wc -l`), "6")
		read, _ := fs.Take()
		t.Logf("array %d read %.2f times what it uses", array+1, float64(read)/used)
		if read > limit {
			t.Errorf("array %d read %d bytes, want at most %d", array+1, read, limit)
		}
	}
}
