package flux

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/internal/scenarios"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/site"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// TestRealFlux sets up a running Flux as the manual says, runs jobs as an ordinary user, and removes muster again.
func TestRealFlux(t *testing.T) {
	in := newInstance(t)
	t.Parallel() // only now: newInstance runs make
	controller, node, job := site.QuickStart(t, "admin/flux.md", in.image)
	in.root("install -d -m 1777 /run/lab/containers; echo 'hooks: {containers: /run/lab/containers}' >>/etc/muster/agent.yaml", in.Hosts...)
	in.root(controller, in.Hosts[0])
	in.refuses("-N2 -o muster.image=$I", "not installed on node")
	in.healthy()
	in.root(node, in.Hosts[1:]...)
	in.lines(job, "hello from h1", "hello from h2")
	in.lines(`printf '#!/bin/sh\n[ -e /usr/bin/muster ] && echo $1 host || echo $1 image\n' >where; chmod +x where`)

	in.part("numpy", func(in *instance) {
		in.lines(`flux run -N2 -o muster.image=$I python3 -c 'import numpy, os; print(os.uname()[1], os.getuid(), numpy.arange(5).sum())'`,
			"h1 4711 10", "h2 4711 10")
	})
	in.part("MPICH", func(in *instance) { in.ring("mpich", "") })
	in.part("Open MPI 4", testOpenMPI4)
	in.part("Open MPI 5", func(in *instance) { in.ring("openmpi", "-o pmi=pmix ") })
	in.part("watcher", testWatcher)
	in.part("own instance", func(in *instance) {
		in.lines(`flux run sh -c 'env -i PATH=$PATH flux start flux run -o muster.image=$I ./where own'`, "own image")
	})
	in.part("refused", func(in *instance) {
		in.refuses("-o muster.imgae=$I", "unknown option")
		in.refuses("-o muster.readonly", "need an image")
		in.refuses("-o muster.image=$I-missing", "404")
		in.refuses("-o muster.image=$I -o initrc=/dev/null", "userrc")
		in.root(AsUser("flux")+"flux run -o muster.image=$I -o initrc=/dev/null --flags=novalidate true 2>&1 | grep userrc", in.Hosts[0]) // by the prolog
		in.root("cd /usr/lib/muster; mv flux_muster.so good; echo damaged >flux_muster.so", in.Hosts[1])
		in.refuses("-N2 -o muster.image=$I", "flux_muster.so")
		in.healthy()
		in.root("cd /usr/lib/muster; mv good flux_muster.so", in.Hosts[1])
	})
	in.part("signals reach the children of a saved task", func(in *instance) {
		in.lines(`echo 'trap "echo signalled >signal" USR1; echo $$ >ready; while :; do read line <fifo; done' >child; mkfifo fifo
			id=$(flux submit -t 3m --requires=host:h1 -o muster.image=$I -o muster.save=signals.sqsh sh -c 'trap : USR1; sh child; true')
			until [ -s ready ]; do sleep 0.2; done; flux job kill -s USR1 $id
			timeout 60 sh -c 'until [ -s signal ]; do sleep 0.2; done'; cat signal
			for change in STOP:T CONT:S STOP:T; do
				flux job kill -s ${change%:*} $id
				flux run -t 1m --requires=host:h1 sh -c "until grep -q ^State:.${change#*:} /proc/$(cat ready)/status; do sleep 0.2; done"
			done
			flux job kill -s KILL $id; flux job wait-event -q $id clean
			flux run -t 1m --requires=host:h1 sh -c "while [ -e /proc/$(cat ready)/exe ]; do sleep 0.2; done" && echo killed
			flux job attach $id 2>&1 </dev/null | grep -o "not saved"
			flux run -N1 -n2 -o exit-on-error -o muster.image=$I -o muster.save=signals.sqsh \
				sh -c '[ $FLUX_TASK_RANK = 0 ] && sleep 60' 2>&1 | grep -o "not saved"`,
			"signalled", "killed", "not saved", "not saved")
	})
	in.part("copies save to one path", func(in *instance) {
		in.lines(`for file in all {cc}; do
				flux submit --cc=1-2 -N1 -x --requires=host:h1 --watch -o muster.image=$I -o muster.save=$file.sqsh true 2>&1
			done | grep -o '[a-z0-9]*.sqsh, which another'`, "all.sqsh, which another")
	})
	in.part("messages in an output file", func(in *instance) {
		in.lines(`flux run --output=log -o muster.image=none -o muster.save=none.sqsh true; grep -o '[^ ]*: muster:' log`, "WARN: muster:")
	})
	in.part("options", testOptions)
	in.part("scenarios", testScenarios)
	in.part("nested", func(in *instance) {
		in.lines(`flux alloc -N1 -o muster.image=$I -o muster.workdir=/etc sh -ec '
			./where script; flux run pwd; flux run -o muster.image=none ./where none
			flux run -o muster.name=c sh -c "echo kept >/file"; flux run -o muster.name=c cat /file
			flux alloc -N1 flux run -o muster.name=c sed s/kept/inherited/ /file
			flux alloc -N1 -o muster.image=$I flux run -o muster.name=c test ! -e /file
			flux alloc -N1 -o muster.image=none flux run ./where nested'`,
			"script host", "/etc", "none host", "kept", "inherited", "nested host")
		// A nested instance has no prolog to refuse these.
		in.refusesIn("flux alloc -N1 -o muster.image=$I", "-o initrc=/dev/null", "userrc")
		in.refusesIn("flux alloc -N1", "-o muster.image=$I -o initrc=/dev/null", "userrc")
		in.lines("flux alloc -N1 flux run -o initrc=/dev/null ./where plain", "plain host")
		const rc = "cd $(flux config builtin confdir)/shell/lua.d; "
		in.root(rc+"mv muster.lua absent", in.Hosts[2])
		in.refusesIn("flux alloc -N2", "-N2 -o muster.image=$I", "muster.lua: No such file")
		in.root(rc+"mv absent muster.lua", in.Hosts[2])
	})
	in.part("doctor", func(in *instance) {
		in.root("muster doctor", in.Hosts[1])
		in.lines("muster doctor --job $I | grep -c '^ok *job'", "1")
		const conf = "cd $(flux config builtin confdir)/system/conf.d; "
		in.root(conf+`printf '[ingest.validator]\nplugins = ["require-instance"]\n' >validator.toml; flux config reload`, in.Hosts[0])
		in.lines("while flux run true; do sleep 1; done; muster doctor --job $I | grep -c '^ok *job'", "1")
		in.root(conf+"rm validator.toml; flux config reload", in.Hosts[0])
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

// The lab's hosts share a kernel, so MPI libraries must not try shared memory between them.
const runMPI = "UCX_TLS=self,tcp FI_PROVIDER=tcp OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,tcp flux run -t 2m -N2 -n4 "

// ring runs a program with one of the MPI libraries of tests/setup-tools, through the plug-in and through 'muster run'.
func (in *instance) ring(tool, options string) {
	mpi := tools.Dir(in.t, tool)
	source, err := filepath.Abs("../../e2e/testdata/ring.c")
	in.must(err)
	in.root("M="+mpi+"; cc -no-pie -o $LAB/ada/ring "+source+" -I$M/include -L$M/lib -Wl,-rpath,$M/lib -lmpi", in.Hosts[0])
	want := []string{"rank 0/4 got 4", "rank 1/4 got 1", "rank 2/4 got 2", "rank 3/4 got 3"}
	in.lines(runMPI+options+"-o muster.image=$I -o muster.bind="+mpi+" ./ring", want...)
	in.lines(runMPI+options+"muster --store-dir /run/scratch/store run -b "+mpi+" -b $HOME/ring:/ring $I /ring", want...)
}

// testOpenMPI4 uses an image that has nothing of Flux.
func testOpenMPI4(in *instance) {
	hello, files := scenarios.OpenMPI4(in.t)
	entries, err := images.Programs(files...)
	in.must(err)
	layout := in.t.TempDir()
	in.must(images.WriteImage(layout, images.Image{Layers: []images.Blob{images.Layer(append(entries, hello)...)}}))
	ref, err := in.Push(in.t.Context(), "openmpi", layout)
	in.must(err)
	for _, route := range []string{"-o muster.readonly -o muster.image=", "muster --store-dir /run/scratch/store run "} {
		in.lines(runMPI+route+ref+" /hello", "h1 0/4 6", "h1 1/4 6", "h2 2/4 6", "h2 3/4 6")
	}
	for command, shown := range site.GuideJobs(in.t, "flux", ref) {
		command = strings.Replace(command, " muster exec ", " muster --store-dir /run/scratch/store exec ", 1)
		in.lines("OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,tcp "+command, shown...)
	}
}

// testWatcher delays muster's prolog as a site's own script might. The node gets the job meanwhile, and drops it when it ends.
func testWatcher(in *instance) {
	const prolog = "/usr/lib/muster/flux/prolog"
	in.root("echo 'agent: {admins: [4710]}' >>/etc/muster/agent.yaml; "+restartAgent+"\n"+
		AsUser("flux")+"muster hook flux watch >/run/lab/watch.log 2>&1 & echo $! >/run/watch.pid", in.Hosts[0])
	defer in.root("kill $(cat /run/watch.pid)", in.Hosts[0])
	in.root("sed -i '2i exec sleep 200' "+prolog, in.Hosts[1])
	defer in.root("sed -i 2d "+prolog, in.Hosts[1])
	j := in.submit("--requires=host:h1 -o muster.image=$I", "true")
	in.root("until muster status | grep -q flux-; do sleep 0.5; done; flux cancel "+j.id+
		"; while muster status | grep -q flux-; do sleep 0.5; done", in.Hosts[1])
}

func testOptions(in *instance) {
	const run = "flux run -o muster.image=$I "
	in.lines(run+`--env=TMPDIR=/run/scratch/tmp sh -ec 'test -d $FLUX_JOB_TMPDIR; dirname $(mktemp)'`, "/run/scratch/tmp")
	in.lines(run+`--cwd=/data -o muster.bind=$HOME:/data sh -c 'pwd >out'; cat out`, "/data")
	in.lines(run+`-o muster.readonly -o muster.remap-root sh -c 'id -u; touch /new || echo read-only'`, "0", "read-only")
	in.lines(run+`--env=PATH=/usr/bin:/mine -o muster.env=PATH sh -c 'echo ${PATH##*:}'`, "/mine")
	in.lines(run+`-N2 -n3 -o muster.pytorch sh -c 'echo $RANK $LOCAL_RANK $WORLD_SIZE $MASTER_ADDR'`, "0 0 3 h1", "1 1 3 h1", "2 0 3 h1")
	in.lines(run+`-o muster.mount=$I:/second ls -d /second/etc`, "/second/etc")
}
