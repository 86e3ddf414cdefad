package e2e

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// A cacheSite is a user whose nodes share Apptainer's cache, with $IMAGE behind a proxy that counts.
type cacheSite struct {
	apptainerUser
	proxy *registry.Proxy
}

func newCacheSite(t *testing.T, ref string) cacheSite {
	s := cacheSite{newApptainerUser(t), front(t)}
	s.env = append(s.env, "IMAGE=docker://"+through(s.proxy, ref))
	return s
}

// A cost is what the registry has served.
type cost struct {
	bytes    int64 // of blobs
	requests int
}

// measure runs a script, and waits for the conversions that it has started.
func (s cacheSite) measure(dir, script string) (result, cost) {
	s.t.Helper()
	s.proxy.ResetLog()
	r := s.bash(dir, script)
	if all := left(s.dir); len(all) > 0 {
		s.t.Fatalf("left behind: %q", all)
	}
	return r, cost{s.proxy.Bytes(registry.Match{Kind: registry.Blob}), s.proxy.Count(registry.Match{})}
}

// download runs a script that has to succeed and print want. It returns the bytes of blobs.
func (s cacheSite) download(script, want string) int64 {
	s.t.Helper()
	r, c := s.measure(tempDir(s.t, somebody), "set -e; exec 2>&1\n"+script)
	if r.code != 0 || !regexp.MustCompile("(?s)"+want).MatchString(r.stdout) {
		s.t.Fatalf("%s\nexit code %d, want %q in:\n%s", script, r.code, want, r.stdout)
	}
	return c.bytes
}

func (s cacheSite) expectNoLayers() {
	s.t.Helper()
	blobs, _ := filepath.Glob(s.store + "/blobs/*")
	for _, blob := range blobs { // a refused reservation leaves files that begin with a hole
		if data, _ := os.ReadFile(blob); len(data) > 0 && data[0] != 0 {
			s.t.Errorf("muster's cache has %s", blob)
		}
	}
}

const (
	readData = "apptainer exec $IMAGE cat /opt/data"
	// probeBytes allows for the request that finds out whether a registry supports ranges.
	probeBytes = 16
)

func TestWrapperFillsApptainersCache(t *testing.T) {
	for _, tt := range []struct{ line, want string }{
		{readData, "is mounted on"},
		{"apptainer pull a.sif $IMAGE", "is written to"},
		{"mkdir $HOME/m; unshare -cm --keep-caps sh -ec 'mount -t tmpfs -o size=1m none $HOME/m; apptainer pull --tmpdir $HOME/m a.sif $IMAGE'", "is cached as.*is written to"},
		{"MUSTER_STORE_QUOTA=1MiB " + readData, "not mounting.*is cached as"},
		{"mkdir $HOME/m; unshare -cm --keep-caps sh -ec 'mount -t tmpfs none $HOME/m; MUSTER_STORE_DIR=$HOME/m/s " + readData + "'", "in memory.*is cached as"},
	} {
		t.Run(tt.want, func(t *testing.T) {
			t.Parallel()
			s := newCacheSite(t, coreutilsImage(t))
			s.download(activate+tt.line, tt.want)
			s.expectNoLayers()
			if sent := s.download(readData+"; apptainer cache list", "Using cached SIF.*in the image.* 1 container file"); sent > 0 {
				t.Errorf("Apptainer has fetched %d bytes", sent)
			}
			s.download(`apptainer cache clean -f; test -z "$(find $APPTAINER_CACHEDIR/cache ! -type d)"`, "")
		})
	}
}

func TestWrapperWritesAboveALinkedDirectoryLikeApptainer(t *testing.T) {
	s := newCacheSite(t, coreutilsImage(t))
	const script = `top=$PWD; mkdir -p scratch/run; ln -s scratch/run run; cd run
		for line in "pull ../a.sif" "pull $PWD/../b.sif" "pull --dir .. c.sif" "pull --dir $PWD/.. d.sif" "build ../e.sif"; do
			apptainer $line $IMAGE
		done
		cd $top; echo files *.sif scratch/*.sif`
	const files = "files d.sif e.sif scratch/a.sif scratch/b.sif scratch/c.sif\n"
	s.download(activate+script, "(is written to.*){5}"+files)
	s.download(script, files)
}

func TestWrapperKeepsNoUnwantedCopy(t *testing.T) {
	s := newCacheSite(t, coreutilsImage(t))
	s.download(activate+"export APPTAINER_DISABLE_CACHE=1; apptainer pull a.sif $IMAGE; "+readData+"; test ! -e $APPTAINER_CACHEDIR/cache",
		"is written to.*is mounted on")
	s.expectNoLayers()
	s.download(activate+"APPTAINER_CACHEDIR=/proc/none "+readData, "is mounted on")
	s.download(activate+"apptainer cache clean -f", "")
	s.expectNoLayers()
}

func TestWrapperSparesTheHomeDirectory(t *testing.T) {
	newCacheSite(t, coreutilsImage(t)).download(activate+"unset MUSTER_STORE_DIR XDG_CACHE_HOME; mkdir m; export APPTAINER_CACHEDIR=$PWD/m\n"+
		"unshare -cm --keep-caps sh -ec 'mount -t tmpfs none m; "+readData+"'", "not mounting.*is cached as.*in the image")
}

func TestWrapperLeavesSitesScriptAlone(t *testing.T) {
	newCacheSite(t, coreutilsImage(t)).download(`printf '#!/bin/sh\nAPPTAINER_CACHEDIR=$PWD exec %s "$@"' $(command -v apptainer) >apptainer
		chmod +x apptainer; PATH=$PWD:$PATH
		`+activate+"apptainer pull a.sif $IMAGE; ls cache/oci-tmp/*", "unchanged")
}

func TestCacheIsCleanedDuringConversion(t *testing.T) {
	s := newCacheSite(t, coreutilsImage(t))
	for range 3 {
		s.download(activate+readData+"; apptainer cache clean -f", "is mounted on")
		s.download(`test -z "$(find $APPTAINER_CACHEDIR/cache ! -type d)"`, "")
		s.expectNoLayers()
	}
	s.download(activate+"mkdir $HOME/job; APPTAINER_CACHEDIR=$HOME/job "+readData+"; mv $HOME/job gone; rm -rf gone || rm -rf gone", "is mounted on")
	s.download("test ! -e $HOME/job", "")
	s.expectNoLayers()
}

// muster's own cache has an older version of the tag.
func TestWrapperDuringOutage(t *testing.T) {
	base, err := toolboxLayer()
	if err != nil {
		t.Fatal(err)
	}
	push := func(version string) string {
		return made(t, "wrapper-outage", images.Image{Layers: []images.Blob{base, images.Layer(images.File("opt/data", version))}})
	}
	s := newCacheSite(t, push("version 1"))
	s.download(activate+"APPTAINER_CACHEDIR=/proc/none "+readData, "is mounted on.*version 1")
	push("version 2")
	down := registry.Answer(http.StatusServiceUnavailable, "down")
	s.proxy.Inject(registry.Match{Kind: registry.Manifest, Method: http.MethodGet}, 0, down)
	for _, pull := range []string{"always", "missing", "never"} {
		if r, _ := s.measure(s.dir, activate+"MUSTER_ORIGIN_RESOLVE_PATIENCE=1s MUSTER_PULL="+pull+" "+readData); r.code == 0 {
			t.Errorf("the replaced version runs with the policy %s: %+v", pull, r)
		}
	}
	s.proxy.Clear()
	s.download(activate+"apptainer pull a.sif $IMAGE", "is written to")
	noError(t, s.proxy.Down())
	if r, _ := s.measure(s.dir, activate+"MUSTER_ORIGIN_RESOLVE_PATIENCE=1s "+readData); r.code == 0 {
		t.Errorf("a node that has reached the registry starts a tag without it: %+v", r)
	}
	s.download(activate+"MUSTER_PULL=missing "+readData, "version 2")
	s.download(activate+`"$MUSTER" run --pull=never ${IMAGE#docker://} cat /opt/data && "$MUSTER" run --pull=never ${IMAGE#docker://} cat /opt/data`, "version 2.*version 2")
	const withoutRoute = activate + "export MUSTER_STORE_DIR=$HOME/node2\n"
	s.download(withoutRoute+"MUSTER_ORIGIN_RESOLVE_PATIENCE=1s "+readData, `using the cached version.*\(sha256:.*version 2`)
	s.download(withoutRoute+"MUSTER_ORIGIN_RESOLVE_PATIENCE=1h "+readData, "using the cached version.*version 2") // only the first start retries
	for _, verb := range []string{"pull", "build"} {
		s.download(withoutRoute+"apptainer "+verb+" "+verb+".sif $IMAGE && apptainer exec "+verb+".sif cat /opt/data", "using the cached version.*version 2")
	}
	noError(t, s.proxy.Up())

	push("version 3")
	s.proxy.Clear()
	s.proxy.Inject(registry.Match{Kind: registry.Manifest}, 1, registry.Delay(3*time.Second))
	s.download(activate+readData, "version 3") // a slow registry is no outage
}

// The nodes have their own caches of Apptainer's, and have last pulled different versions.
func TestWrappedStepRunsOneVersionInAnOutage(t *testing.T) {
	t.Parallel()
	base, err := toolboxLayer()
	if err != nil {
		t.Fatal(err)
	}
	push := func(version string) string {
		return made(t, "wrapper-step-outage", images.Image{Layers: []images.Blob{base, images.Layer(images.File("opt/data", version))}})
	}
	on := func(node string) string {
		return activate + "export MUSTER_ORIGIN_RESOLVE_PATIENCE=1s APPTAINER_CACHEDIR=$HOME/" + node + " MUSTER_STORE_DIR=$HOME/store-" + node + "\n"
	}
	inStep := func(node string) string {
		return on(node) + "export MUSTER_PULL=missing MUSTER_RUN_SHARE=false SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_STEP_NODELIST=n[1-3] SLURMD_NODENAME=" + node + "\n"
	}
	const pull = "apptainer pull a.sif $IMAGE"
	s := newCacheSite(t, push("version 1"))
	s.download(on("n1")+pull, "is written to")
	s.download(on("n2")+pull, "is written to")
	push("version 2")
	s.download(on("n2")+pull, "is written to")
	s.download(on("n3")+pull, "is written to")
	s.proxy.Inject(registry.Match{}, 0, registry.Answer(http.StatusServiceUnavailable, "down"))
	s.download(inStep("n1")+readData, "version 1")
	s.download(inStep("n2")+readData, "the tag has moved.*version 1")
	if r, _ := s.measure(s.dir, inStep("n3")+readData); r.code == 0 {
		t.Errorf("a node without the step's version: %+v", r)
	}
}

func TestArrayTasksConvertOnce(t *testing.T) {
	t.Parallel()
	s := newCacheSite(t, coreutilsImage(t))
	size := s.download(activate+"apptainer pull --disable-cache a.sif $IMAGE", "")
	const script = `for i in 1 2 3 4 1 2 3 4; do MUSTER_STORE_DIR=$HOME/node$i ` + readData + ` & done; wait`
	if sent := s.download(activate+script, "(in the image.*){8}"); sent > size+size/100 { // each task may fetch the image's configuration
		t.Errorf("%d bytes, and one copy has %d", sent, size)
	}
	if sent := s.download(activate+script, "(is cached as.*){8}"); sent > 0 {
		t.Errorf("%d bytes of a cached image", sent)
	}
}

func TestWrapperSharesCachedORASImage(t *testing.T) {
	s := newCacheSite(t, coreutilsImage(t))
	const oras = "IMAGE=oras${IMAGE#docker}-sif; "
	s.download(activate+"apptainer pull a.sif $IMAGE; "+oras+"apptainer push -U a.sif $IMAGE", "")
	s.download(activate+oras+readData, "is mounted on.*in the image")
	if sent := s.download(oras+readData+"\n"+activate+readData, "Using cached SIF.*is cached as.*in the image"); sent > 0 {
		t.Errorf("%d bytes of a cached image", sent)
	}
}

var wrapperSeeds = flag.Uint64("wrapper-seeds", 16, "how many situations TestWrapperIsNeverWorse generates")

// TestWrapperIsNeverWorse compares generated command lines, images and states of the cache with and without muster.
func TestWrapperIsNeverWorse(t *testing.T) {
	const off = "MUSTER_APPTAINER=off "
	states := []string{
		"", off + "apptainer pull a.sif $IMAGE", "apptainer pull a.sif $IMAGE", "apptainer run $IMAGE",
		off + "apptainer build a.sif $IMAGE", "apptainer pull a.sif $IMAGE; apptainer cache clean -f",
		"job 1 apptainer run $IMAGE", "job 1 apptainer run $IMAGE; job 2 apptainer run $IMAGE",
	}
	commands := []string{
		"apptainer run $IMAGE", "singularity exec $IMAGE /usr/bin/env", "apptainer run --unsquash --no-eval $IMAGE",
		"apptainer pull $IMAGE", "apptainer pull a.sif $IMAGE; apptainer pull a.sif $IMAGE", "apptainer build a.sif $IMAGE; apptainer run a.sif",
		off + "apptainer run $IMAGE", "job 3 apptainer run $IMAGE; job 4 apptainer run $IMAGE", "job 1 apptainer run --unsquash $IMAGE",
	}
	own := regexp.MustCompile(`(?m)^(_|IMAGE|MUSTER_\w+|MODULES_SITECONFIG|LMOD_PACKAGE_PATH|__LMOD_\w+|(APPTAINER|SINGULARITY)_(CONTAINER|NAME))=.*\n`)
	for seed := range *wrapperSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			rng := rand.New(rand.NewPCG(seed, 2))
			ref := made(t, fmt.Sprint("generated-", seed), oddImage(t, rng, rng.Uint64()))
			state := states[seed%uint64(len(states))]
			variables := someOf(rng, 3, "APPTAINER_FORCE=1", "APPTAINER_FORCE=F", "SINGULARITY_DIR=d", "APPTAINER_PULLDIR=d",
				"APPTAINER_PULL_NAME=n.sif", "APPTAINER_CLEANENV=1", "APPTAINERENV_A=user", "APPTAINER_DISABLE_CACHE=false", "SOURCE_DATE_EPOCH=7")
			line := "umask 002; mkdir d; export HOST=host " + strings.Join(variables, " ") + "; " + commands[seed%uint64(len(commands))]
			run := func(setUp string) ([]string, cost) {
				s, dir := newCacheSite(t, ref), tempDir(t, somebody)
				s.download(setUp+scheduler+state, "")
				r, c := s.measure(dir, setUp+scheduler+line)
				r.stdout, r.stderr = strings.ReplaceAll(own.ReplaceAllString(r.stdout, ""), s.dir, "$HOME"), ""
				return slices.Sorted(strings.Lines(outcome(t, dir, r))), c
			}
			want, alone := run("")
			got, wrapped := run(activate)
			if !slices.Equal(got, want) {
				t.Errorf("after %q: %s\nmissing: %q\nextra: %q", state, line, onlyIn(want, got), onlyIn(got, want))
			}
			if (alone.bytes > 0 || strings.HasPrefix(state, "job")) && strings.Contains(line, off) {
				return // Apptainer has converted the image itself, and its own bytes vary from run to run
			}
			// After a killed job there is no SIF yet, and a mount or a conversion confirms the tag a second time.
			cached := alone.bytes == 0 && !strings.HasPrefix(state, "job")
			if wrapped.bytes > alone.bytes+probeBytes || cached && wrapped.requests > alone.requests {
				t.Errorf("after %q: %s\ncosts %+v, and %+v without muster", state, line, wrapped, alone)
			}
		})
	}
}
