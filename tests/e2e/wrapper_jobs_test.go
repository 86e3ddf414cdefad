package e2e

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// The image of these tests has dataFiles files of dataFileSize random bytes, and a program reads a tenth of them.
const dataFiles, dataFileSize = 40, 1 << 20

// scheduler defines "job N COMMAND...", which runs a command as a scheduler would: on node N, whose disk is its own, and
// killing whatever the command leaves running.
const scheduler = `job() { local node=$1; shift; MUSTER_STORE_DIR=$HOME/node$node unshare -cpf --mount-proc --kill-child "$@"; }` + "\n"

// readTenth is a command that reads the nth tenth of the data, and prints "read".
func readTenth(n string) string {
	return `apptainer exec $IMAGE sh -c 'cat /data/'` + n + `'-* >/dev/null && echo read'`
}

// runTenth is readTenth for "muster run".
const runTenth = `"$MUSTER" run ${IMAGE#docker://} sh -c 'cat /data/1-* >/dev/null && echo read'`

// A jobImage is an image for short jobs, in a repository without an index and in one with an index.
type jobImage struct {
	bare, indexed string
	size          int64
	data          registry.Match // the large layer
}

var jobImages struct {
	once sync.Once
	jobImage
}

func newJobImage(t *testing.T) jobImage {
	jobImages.once.Do(func() {
		programs, err := toolboxLayer()
		noError(t, err)
		var files []images.Entry
		for i := range dataFiles {
			files = append(files, images.File(fmt.Sprintf("data/%d-%d", i/4, i%4), string(bigBody(11, i)[:dataFileSize])))
		}
		data := images.Layer(files...)
		image := images.Image{Layers: []images.Blob{programs, data}}
		j := jobImage{made(t, "jobs", image), made(t, "jobs-indexed", image), programs.Size + data.Size, blobs(data.Digest)}
		newHost(t, 0).must("index", "push", j.indexed)
		jobImages.jobImage = j
	})
	if jobImages.size == 0 {
		t.Fatal("the image was not made, see the test that tried first")
	}
	return jobImages.jobImage
}

// copies runs a script of jobs, and returns how many copies of the image the registry has sent.
func (j jobImage) copies(s cacheSite, script, want string) float64 {
	s.t.Helper()
	n := float64(s.download(activate+scheduler+script, want)) / float64(j.size)
	s.t.Logf("%.3f copies", n)
	return n
}

func TestArrayWithoutAgentsTellsOfItsCopiesOnce(t *testing.T) {
	t.Parallel()
	s := newCacheSite(t, coreutilsImage(t))
	s.download(scheduler+`for array in "7 1 1 1" "8 2 3 4 5"; do
			set -- $array; export SLURM_ARRAY_JOB_ID=$1; shift
			for node; do job $node `+binary+` run --runtime builtin $IMAGE sh -c :; done 2>&1 | grep -c 'each node of the array' || :
		done | xargs`, "0 1")
	s.download(scheduler+`export SLURM_ARRAY_JOB_ID=20
		for node in 21 22 23; do
			SLURM_JOB_ID=$node job $node `+binary+` pull $IMAGE $HOME/$node.sif
		done 2>&1 | grep -c 'each node of the array'`, "^1\n")
	// Each node has its own cache of Apptainer's. The home directory is read-only, so the nodes cannot agree on one of them.
	s.download(activate+scheduler+`export SLURM_ARRAY_JOB_ID=9 XDG_STATE_HOME=/proc/state task=10
		for node in 6 6 7; do
			task=$((task+1))
			SLURM_JOB_ID=$task APPTAINER_CACHEDIR=$HOME/cache$node job $node apptainer exec $IMAGE sh -c :
		done 2>&1 | grep -c 'each node of the array'`, "^2\n")
}

func TestSingleNodeStepsWithoutAgentsTellOfTheirCopiesOnce(t *testing.T) {
	t.Parallel()
	s := newCacheSite(t, coreutilsImage(t))
	s.download(scheduler+`export SLURM_JOB_NUM_NODES=4
		for steps in "7 1 1 1" "8 2 3 4 5"; do
			set -- $steps; export SLURM_JOB_ID=$1; shift
			for node; do job $node `+binary+` run --runtime builtin $IMAGE sh -c :; done 2>&1 | grep -c 'each node of the job' || :
		done | xargs`, "0 1")
}

func TestShortJobsShareOneDownload(t *testing.T) {
	j := newJobImage(t)
	const scattered = `apptainer exec $IMAGE sh -c 'cat /data/[05]-1 /data/[27]-3 >/dev/null && echo read'`
	inTurn := "for i in $(seq 8); do job $i " + readTenth("1") + "; done"
	atOnce := "for i in $(seq 8); do job $i " + readTenth("1") + " & done; wait"
	for name, tt := range map[string]struct {
		ref, script string
		limit       float64
	}{
		"in turn":                 {j.bare, inTurn, 1.05},
		"at once":                 {j.bare, atOnce, 1.05},
		"in turn on one node":     {j.bare, strings.Replace(inTurn, "job $i", "job 1", 1), 1.05},
		"in turn, with an index":  {j.indexed, inTurn, 2},
		"at once, with an index":  {j.indexed, atOnce, 2},
		"scattered reads in turn": {j.indexed, strings.Replace(inTurn, readTenth("1"), scattered, 1), 2},
		"scattered reads at once": {j.indexed, strings.Replace(atOnce, readTenth("1"), scattered, 1), 2},
		"different reads at once": {j.indexed, strings.Replace(atOnce, readTenth("1"), readTenth("$i"), 1), 2},
	} {
		t.Run(name, func(t *testing.T) {
			if !strings.HasSuffix(tt.script, "wait") { // eight containers at once leave no CPU for another test
				t.Parallel()
			}
			s := newCacheSite(t, tt.ref)
			// A job that outlasts the conversion leaves a SIF for the rest. One that converts first says "not mounting".
			script := "{ " + tt.script + "; } >log 2>&1; cat log; if grep -q 'not mounting' log; then exit 1; fi; grep -c ^read log"
			if n := j.copies(s, script, `\n8\n\z`); n > tt.limit {
				t.Errorf("%.3f copies, and the limit is %v", n, tt.limit)
			}
		})
	}
}

func TestArrayTasksShareAnORASImage(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	const oras = "IMAGE=oras${IMAGE#docker}-sif; "
	j.copies(s, "apptainer pull --disable-cache a.sif $IMAGE; "+oras+"apptainer push -U a.sif $IMAGE", "")
	script := oras + "for i in 1 2 3 4; do job $i apptainer exec $IMAGE sh -c 'cat /data/* >/dev/null && echo read' & done; wait"
	if n := j.copies(s, script, "(\\bread\n.*){4}"); n > 1.2 { // the SIF is a little larger than the layers
		t.Errorf("%.3f copies", n)
	}
}

// The commands are the README's, whose figures are those of such a first and second start.
func TestREADMEStartsOnANewNode(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../README.md")
	noError(t, err)
	command := regexp.MustCompile(`\$ (singularity exec .*)`).FindStringSubmatch(string(page))
	if command == nil {
		t.Fatal("the README starts no container")
	}
	line := strings.Replace(command[1], "docker://python:3.12", "$IMAGE", 1)
	// Like the README's image, this one must have no index. Other tests attach one in the shared repository.
	ref := strings.Replace(image(t, "debian-python"), "/debian-python", "/readme", 1)
	_, err = registry.Push(t.Context(), ref, layout(t, "debian-python"), "latest")
	noError(t, err)
	s := newCacheSite(t, ref)
	first := s.download(activate+scheduler+"job 1 "+line, "is mounted on.*\n42\n")
	if sent := s.download(activate+scheduler+"job 2 "+line, "(is mounted on|is cached as).*\n42\n"); sent > first/20 {
		t.Errorf("the second start has taken %d bytes from the registry, and the first %d", sent, first)
	}
	r := s.mustBash(`MUSTER_STORE_DIR=$HOME/node3 "$MUSTER" run --report stats.json ${IMAGE#docker://} true; cat stats.json`)
	if got := parse(t, r.stdout); got.Start != "profile" {
		t.Errorf("a third node starts with %+v", got)
	}
}

// What a killed job has left serves every command that needs the image, on another node.
func TestKilledJobServesOtherCommands(t *testing.T) {
	j := newJobImage(t)
	for name, tt := range map[string]struct{ line, want string }{
		"index push": {`"$MUSTER" index push --to-location --index-location $PWD/l ${IMAGE#docker://}`, "the index and the startup profile"},
		"run":        {`"$MUSTER" run ${IMAGE#docker://} sh -c 'cat /data/*' | wc -c`, fmt.Sprint(dataFiles * dataFileSize)},
		"pull":       {"apptainer pull a.sif $IMAGE", "is written to"},
		"no mount":   {"apptainer exec --unsquash $IMAGE sh -c 'echo ran'", "is cached as.*ran"},
		"Apptainer":  {"MUSTER_APPTAINER=off " + readTenth("2"), "read"},
		"the container's path": {
			`path=$(job 2 apptainer exec $IMAGE sh -c 'echo $APPTAINER_CONTAINER'); job 3 apptainer exec $path sh -c 'echo again'
			apptainer sif list $path >/dev/null; MUSTER_APPTAINER=off apptainer exec $path sh -c 'echo alone'`, "again.*alone",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newCacheSite(t, j.bare)
			j.copies(s, "job 1 "+readTenth("1"), "is mounted on.*read")
			j.copies(s, tt.line, tt.want)
			limit := int64(probeBytes)
			if name == "Apptainer" { // it begins to read even the layers that it has
				limit = j.size / 2
			}
			if sent := s.proxy.Bytes(j.data); sent > limit {
				t.Errorf("%d bytes of the layer were sent again", sent)
			}
		})
	}
}

func TestConversionTakesLayersFromTheNode(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	if n := j.copies(s, `"$MUSTER" run ${IMAGE#docker://} sh -c :; apptainer pull a.sif $IMAGE`, "is written to"); n > 1.05 {
		t.Errorf("%.3f copies", n)
	}
}

func TestKilledJobOutlivesRegistry(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	j.copies(s, "job 1 "+readTenth("1"), "is mounted on.*read")
	noError(t, s.proxy.Down())
	j.copies(s, "MUSTER_ORIGIN_RESOLVE_PATIENCE=1s job 2 "+readTenth("2"), "using the cached version.*read")
	j.copies(s, "MUSTER_ORIGIN_RESOLVE_PATIENCE=1s job 3 "+runTenth, "unavailable.*read")
}

func TestJobDownloadsAgainAfterCacheClean(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	j.copies(s, "job 1 "+readTenth("1"), "is mounted on.*read")
	const script = `export MUSTER_STORE_DIR=$HOME/node2; mkfifo in out
		"$MUSTER" run ${IMAGE#docker://} sh -c 'echo started; read line' <in >out & exec 3>in 4<out; read line <&4
		sleep 8; apptainer cache clean -f
		for i in $(seq 60); do if "$MUSTER" cache ls | grep ' 100% '; then break; fi; sleep 1; done; echo >&3; wait $!`
	j.copies(s, script, " 100% ")
}

func TestBackgroundWorkLeavesRoomForTheJob(t *testing.T) {
	j := newJobImage(t)
	for name, tt := range map[string]struct{ size, want string }{"no layers": {"60m", "0"}, "no SIF": {"100m", "1"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newCacheSite(t, j.bare)
			script := `mkdir $HOME/m; export APPTAINER_CACHEDIR=$HOME/m MUSTER_STORE_DIR=$HOME/node1
				unshare -cm --keep-caps sh -ec 'mount -t tmpfs -o size=` + tt.size + ` none $HOME/m; apptainer exec $IMAGE sh -c :
					for i in $(seq 60); do if grep "too little space" $HOME/node1/mount.log; then break; fi; sleep 1; done
					echo large files: $(find $HOME/m -size +20M | wc -l)'`
			j.copies(s, script, "is mounted on.*too little space.*large files: "+tt.want)
		})
	}
}

func TestKilledDownloadIsContinued(t *testing.T) {
	j := newJobImage(t)
	// The first command is killed once a quarter of the image is in the cache. With damage, the second finds wrong bytes there.
	const killed = `MUSTER_STORE_DIR=$HOME/node1 unshare -cpf --mount-proc --kill-child %s & first=$!
		data=$APPTAINER_CACHEDIR/cache/blob/muster/layers/%s/*/data
		until test "$(du -k $data 2>/dev/null | cut -f1)" -gt 10000 2>/dev/null; do kill -0 $first; sleep 0.1; done
		sleep 1; kill -KILL $first; wait $first || true; %s`
	for name, tt := range map[string]struct {
		command, damage string
		limit           float64
	}{
		"exec":    {readTenth("1"), "", 0.76},
		"pull":    {"apptainer pull a.sif $IMAGE", "", 0.76},
		"damaged": {readTenth("1"), "echo wrong | dd of=$(echo $data) bs=1 seek=70000 conv=notrunc", 1.8},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newCacheSite(t, j.bare)
			s.env = append(s.env, "APPTAINER_TMPDIR="+s.dir)
			s.proxy.SetRate(2 << 20)
			j.copies(s, fmt.Sprintf(killed, tt.command, strings.TrimPrefix(j.data.Ref, "sha256:"), tt.damage), "")
			s.proxy.SetRate(0)
			verify := "; cd $APPTAINER_CACHEDIR/cache/blob/blobs/sha256; for f in *; do echo $f ./$f; done | sha256sum -c"
			if n := j.copies(s, "MUSTER_STORE_DIR=$HOME/node2 "+tt.command+"; apptainer pull b.sif $IMAGE"+verify, j.data.Ref[7:]+": OK"); n > tt.limit {
				t.Errorf("%.3f copies after the first quarter", n)
			}
		})
	}
}

func TestCacheIsCleanedDuringTheFirstDownload(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	s.proxy.SetRate(2 << 20) // the download has to outlast the cleaning
	script := "job 1 " + readTenth("1") + ` & first=$!
		until test -s $APPTAINER_CACHEDIR/cache/blob/muster/layers/` + j.data.Ref[len("sha256:"):] + `/*/ranges; do kill -0 $first; sleep 0.1; done
		apptainer cache clean -f; wait $first`
	if n := j.copies(s, script, "is mounted on.*read"); n > 1.05 {
		t.Errorf("%.3f copies", n)
	}
}

func TestLaterStartRemovesWhatAKilledJobLeft(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	j.copies(s, "export MUSTER_STORE_QUOTA=1GB; job 1 "+readTenth("1")+"; MUSTER_APPTAINER=off "+readTenth("1")+"; job 1 "+readTenth("1")+
		`; test -z "$(find $HOME/node1/blobs $APPTAINER_CACHEDIR/cache/blob/muster -name image.sif -o -size +1M)"`, "is mounted on.*is cached as")
}

func TestLayersDoNotStayAfterACleaner(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	j.copies(s, `export MUSTER_STORE_QUOTA=1GB MUSTER_STORE_DIR=$HOME/node1
		apptainer exec $IMAGE sh -c 'echo started; sleep 1; cat /data/* >/dev/null && echo read' |
			{ read -r _; find $HOME/node1 -delete 2>/dev/null || :; cat; }
		for _ in $(seq 600); do
			[ -z "$(find $APPTAINER_CACHEDIR/cache/oci-tmp -type f -size +1M)" ] || { echo converted; break; }
			sleep 0.1
		done
		for _ in $(seq 300); do
			[ -n "$(find $HOME/node1/blobs -size +1M)" ] || { echo gone; break; }
			sleep 0.1
		done`, "read.*converted.*gone")
}

func TestFirstStartServesOtherUsers(t *testing.T) {
	j := newJobImage(t)
	for name, first := range map[string]string{
		"exec": readTenth("1"), "pull": "apptainer pull a.sif $IMAGE", "run": runTenth,
		"the location is set later": "env -u MUSTER_INDEX_LOCATION " + readTenth("1") + "; job 2 " + runTenth,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			location := "MUSTER_INDEX_LOCATION=" + tempDir(t, somebody) + "/indexes"
			alice, bob := newCacheSite(t, j.bare), newCacheSite(t, j.bare)
			alice.env, bob.env = append(alice.env, location), append(bob.env, location)
			j.copies(alice, "job 1 "+first, "")
			j.copies(bob, `"$MUSTER" index list ${IMAGE#docker://}; "$MUSTER" preflight ${IMAGE#docker://}`, "muster v1.* in /.*it has an index in /")
			// The count includes what is downloaded in the background until the job ends, so that has to be slow.
			bob.proxy.SetRate(512 << 10)
			if n := j.copies(bob, "job 1 apptainer exec $IMAGE sh -c 'echo first'", "is mounted on.*first"); n > 1.0/3 {
				t.Errorf("the other user has waited for %.3f of the image", n)
			}
		})
	}
}

func TestRunKeepsIndexesForOtherNodes(t *testing.T) {
	t.Parallel()
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	run := func(node int) float64 {
		return j.copies(s, fmt.Sprintf("job %d %s", node, runTenth), "read")
	}
	for i, tt := range []struct {
		before, want string
		lazy         bool
	}{
		{"", "", false},
		{`"$MUSTER" cache ls`, "muster-indexes: .* of 1 image\n", true},
		{`"$MUSTER" cache rm ${IMAGE#docker://}`, "freed", false},
		{`"$MUSTER" cache clean; rmdir ~/.cache/muster-indexes; chmod a-w ~/.cache`, "freed", false},
		{"chmod u+w ~/.cache", "", false}, // the home was read-only
		{"chmod g+w ~/.cache/muster-indexes", "", false},
	} {
		s.download(tt.before, tt.want)
		if n := run(i); (n < 0.5) != tt.lazy {
			t.Errorf("after %q: %.3f copies", tt.before, n)
		}
	}
}

func TestMountDoesNotShow(t *testing.T) {
	t.Parallel()
	s := newCacheSite(t, coreutilsImage(t))
	const script = `show='echo $APPTAINER_NAME $APPTAINER_CONTAINER'
		apptainer instance start $IMAGE i$$; apptainer instance list >list; apptainer exec instance://i$$ sh -c "$show; ls -R $HOME" >inside
		apptainer instance stop i$$; apptainer pull a.sif $IMAGE
		if grep -e /games -e bin/dash -e '^dash$' list inside; then exit 1; fi
		read name path <inside; test $path -ef $APPTAINER_CACHEDIR/cache/oci-tmp/$name; grep -c $path list
		MUSTER_APPTAINER=off apptainer exec $path cat /opt/data`
	s.download(activate+script, "is mounted on.*\n1\n.*in the image")
}

// docs/internals/design.md lists the copies. The kernel adds the bytes that a process has written to the count of its parent.
func TestPullWritesEachCopyOnce(t *testing.T) {
	if _, err := os.Stat("/proc/self/io"); err != nil {
		t.Skip("needs a kernel with I/O accounting")
	}
	j := newJobImage(t)
	s := newCacheSite(t, j.bare)
	for _, c := range []struct {
		name, flags  string
		layers, sifs int64 // the spool counts as a SIF
	}{{"without a cache", "--disable-cache", 1, 2}, {"first", "", 2, 3}, {"cached", "", 0, 1}} {
		r, _ := s.measure(tempDir(t, somebody), "set -e\n"+activate+"GOMAXPROCS=8 apptainer pull "+c.flags+` a.sif $IMAGE >&2
			sed -n 's/^wchar://p' /proc/$$/io; stat -c '%s %h' a.sif`)
		var written, size, links int64
		if _, err := fmt.Sscan(r.stdout, &written, &size, &links); err != nil {
			t.Fatalf("%s: %v: %s%s", c.name, err, r.stdout, r.stderr)
		}
		want := c.layers*j.size + c.sifs*size
		t.Logf("%s: %d bytes written, for copies of %d", c.name, written, want)
		if written > want+j.size/2 || links != 1 {
			t.Errorf("%s: a copy too many, or an output with %d links", c.name, links)
		}
	}
}
