package flux

import (
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/site"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// TestRealFlux sets up a running Flux as the manual says, runs jobs as an ordinary user, and removes muster again.
func TestRealFlux(t *testing.T) {
	in := newInstance(t)
	t.Parallel() // only now: newInstance runs make
	controller, node, job := site.QuickStart(t, "flux.md", in.image)
	in.root(controller, in.Hosts[0])
	in.refuses("-N2 -o muster.image=$I", "not installed on node")
	in.healthy()
	in.root(node, in.Hosts[1:]...)
	in.lines(job, "hello from h1", "hello from h2")
	// From here on the prolog mounts the image, as it does when it runs as root.
	in.root("install -d -o ada /run/muster/jobs", in.Hosts...)
	in.lines(`printf '#!/bin/sh\n[ -e /usr/bin/muster ] && echo $1 host || echo $1 image\n' >where; chmod +x where`)

	in.part("numpy", func(in *instance) {
		in.lines(`flux run -N2 -o muster.image=$I python3 -c 'import numpy, os; print(os.uname()[1], os.getuid(), numpy.arange(5).sum())'`,
			"h1 4711 10", "h2 4711 10")
	})
	in.part("MPI", testMPI)
	in.part("refused", func(in *instance) {
		in.refuses("-o muster.imgae=$I", "unknown option")
		in.refuses("-o muster.readonly", "need an image")
		in.refuses("-o muster.image=$I-missing", "404")
		in.refuses("-o muster.image=$I -o initrc=/dev/null", "userrc")
		in.refuses("-o muster.image=$I -o initrc=/dev/null --flags=novalidate", "userrc") // by the prolog
		in.root("cd /usr/lib/muster; mv flux_muster.so good; echo damaged >flux_muster.so", in.Hosts[1])
		in.refuses("-N2 -o muster.image=$I", "flux_muster.so")
		in.healthy()
		in.root("cd /usr/lib/muster; mv good flux_muster.so", in.Hosts[1])
	})
	in.part("options", testOptions)
	in.part("directory", testDirectory)
	in.part("nested", func(in *instance) {
		in.lines(`flux alloc -N1 -o muster.image=$I -o muster.workdir=/etc sh -ec '
			./where script; flux run pwd; flux run -o muster.image=none ./where none
			flux run -o muster.name=c sh -c "echo kept >/file"; flux run -o muster.name=c cat /file
			flux alloc -N1 -o muster.image=none flux run ./where nested'`,
			"script host", "/etc", "none host", "kept", "nested host")
		// A nested instance has no prolog to refuse these.
		in.refusesIn("flux alloc -N1 -o muster.image=$I", "-o initrc=/dev/null", "userrc")
		in.refusesIn("flux alloc -N1", "-o muster.image=$I -o initrc=/dev/null", "userrc")
		in.lines("flux alloc -N1 flux run -o initrc=/dev/null ./where plain", "plain host")
	})
	in.part("doctor", func(in *instance) {
		in.root("muster doctor", in.Hosts[1])
		in.lines("muster doctor --job $I | grep -c '^ok *job'", "1")
	})
	in.part("removal", func(in *instance) {
		in.root("muster install flux --undo", in.Hosts...)
		in.refuses("-o muster.image=$I", "is missing on this node")
		in.healthy()
		in.root("flux config reload", in.Hosts[0])
		in.root(`muster install flux --purge; ! find /usr/lib/muster /run/muster/jobs -type f | grep .`, in.Hosts...)
		in.healthy()
	})
}

func testMPI(in *instance) {
	mpich := tools.Dir(in.t, "mpich")
	source, err := filepath.Abs("../../e2e/testdata/ring.c")
	in.must(err)
	in.root("M="+mpich+"; cc -no-pie -o $LAB/home/ring "+source+" -I$M/include -L$M/lib -Wl,-rpath,$M/lib -lmpi", in.Hosts[0])
	// The lab's hosts share a kernel, so UCX and libfabric must not try shared memory between them.
	const run = "UCX_TLS=self,tcp FI_PROVIDER=tcp flux run -t 2m -o cpu-affinity=off "
	ring := []string{"rank 0/4 got 4", "rank 1/4 got 1", "rank 2/4 got 2", "rank 3/4 got 3"}
	in.lines(run+"-N2 -n4 -o muster.image=$I -o muster.bind="+mpich+" ./ring", ring...)
	in.lines(run+"-N2 -n4 muster --store-dir /run/scratch/store run -b "+mpich+" -b $HOME/ring:/ring $I /ring", ring...)
}

// Each job of an instance lists a directory anew, whether or not a prolog has mounted the instance's image.
func testDirectory(in *instance) {
	const read = "flux run -o muster.image=$I -o muster.mount=./model:/model cat /model/weights"
	for _, options := range []string{"-o muster.image=$I", ""} {
		in.lines(`mkdir -p model; flux alloc -N1 `+options+` sh -ec 'for w in one two; do echo $w >model/weights; `+read+`; done'`, "one", "two")
	}
}

func testOptions(in *instance) {
	const run = "flux run -o muster.image=$I "
	in.lines(run+`--env=TMPDIR=/run/scratch/tmp sh -ec 'test -d $FLUX_JOB_TMPDIR; dirname $(mktemp)'`, "/run/scratch/tmp")
	in.lines(run+`--cwd=/data -o muster.bind=$HOME:/data sh -c 'pwd >out'; cat out`, "/data")
	in.lines(run+`-o muster.readonly -o muster.remap-root sh -c 'id -u; touch /new || echo read-only'`, "0", "read-only")
	in.lines(run+`--env=PATH=/usr/bin:/mine -o muster.env=PATH sh -c 'echo ${PATH##*:}'`, "/mine")
	in.lines(run+`-N2 -n3 -o muster.pytorch sh -c 'echo $RANK $LOCAL_RANK $WORLD_SIZE $MASTER_ADDR'`, "0 0 3 h1", "1 1 3 h1", "2 0 3 h1")
	in.lines(run+`-o muster.mount=$I:/second ls -d /second/etc`, "/second/etc")
	in.lines(run+`-o muster.save=saved.sqsh sh -c 'echo saved >/file; rm -rf /usr/share /usr/lib/python3* /var/lib'
		flux run -o muster.image=./saved.sqsh cat /file`, "saved")
}
