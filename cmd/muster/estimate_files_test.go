package main

import (
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/plan"
	"github.com/muster-hpc/muster/tests/images"
)

// localImages returns a squashfs, an OCI layout, and an OCI archive and a Docker archive of that.
func localImages(t *testing.T) []string {
	if testing.Short() {
		t.Skip("needs mksquashfs")
	}
	dir, data := t.TempDir(), make([]byte, 4<<20)
	rand.NewChaCha8([32]byte{}).Read(data)
	layer := images.Layer(images.File("data", string(data)))
	if err := images.WriteImage(dir+"/layout", images.Image{Layers: []images.Blob{layer}}); err != nil {
		t.Fatal(err)
	}
	const script = `set -e; cd "$0"; tar -C layout -cf app.tar .; mksquashfs layout app.sqsh -quiet -noD
		cp -r layout saved; cd saved
		printf '[{"Config": "%s", "Layers": ["%s"]}]' $(grep -rl diff_ids blobs) $(find blobs -size +1M) >manifest.json
		tar -cf ../saved.tar manifest.json blobs`
	if out, err := exec.Command("sh", "-c", script, dir).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return []string{dir + "/app.sqsh", "oci:" + dir + "/layout", "oci-archive:" + dir + "/app.tar", "docker-archive:" + dir + "/saved.tar"}
}

func TestEstimateOfFilesHasNoRegistry(t *testing.T) {
	const flags = "--hosts 512 --price 55 --egress-price 0.09"
	all := localImages(t)
	for _, image := range all {
		usual := estimated(t, flags, image)
		if slow := estimated(t, flags+" --origin-rate 1MB/s --origin-latency 5s", image); !reflect.DeepEqual(slow.Summary, usual.Summary) {
			t.Errorf("%s depends on the registry: %v, %v", image, usual.Summary, slow.Summary)
		}
		slow := estimated(t, flags+" --shared-fs 1MB/s", image).Summary
		if slow[0].Seconds <= usual.Summary[0].Seconds || slow[1].Seconds >= slow[0].Seconds {
			t.Errorf("%s on a slow file system: %v", image, slow)
		}
		for _, o := range usual.Strategies {
			if o.EgressCost.Mid > 0 {
				t.Errorf("%s: strategy %s has registry traffic", image, o.Name)
			}
		}
		out, _, _ := inProcess(t, "estimate", "--hosts", "512", "--price", "55", image)
		if strings.Contains(out, "registry") || strings.Contains(out, "index") {
			t.Errorf("%s:\n%s", image, out)
		}
	}
	if out, _, _ := inProcess(t, "estimate", "--hosts", "1", "--price", "55", all[0]); !strings.Contains(out, "gain nothing") {
		t.Errorf("a squashfs on one node:\n%s", out)
	}
}

func TestPlanAssumesWhatEstimateDoes(t *testing.T) {
	cache, sparse := filepath.Join(t.TempDir(), "store"), t.TempDir()
	write(t, sparse+"/weights", "w")
	if err := os.Truncate(sparse+"/weights", 1<<30); err != nil {
		t.Fatal(err)
	}
	for _, image := range append(localImages(t), sparse) {
		planned := jsonOf[plan.Plan](t, "plan", "--store-dir", cache, "--hosts", "64", "--instance", "p5.48xlarge", image)
		want := estimated(t, "--hosts 64 --instance p5.48xlarge", image).Summary
		if !reflect.DeepEqual(planned.Summary, want) {
			t.Errorf("%s: the plan has %+v, and the estimate %+v", image, planned.Summary, want)
		}
	}
}

func TestPlanCachesNoArchive(t *testing.T) {
	for _, archive := range localImages(t)[2:] {
		cache := t.TempDir()
		planned := jsonOf[plan.Plan](t, "plan", "--store-dir", cache, "--hosts", "4", archive)
		if files, _ := os.ReadDir(cache); len(files) > 0 {
			t.Errorf("%s: the cache has %v", archive, files)
		}
		ref, _ := origin.ParseReference(archive) // The plan has parsed it.
		hashed, err := origin.OpenFile(ref, origin.FileOptions{}).Resolve(t.Context(), "")
		if err != nil || planned.Manifest != hashed.Digest {
			t.Errorf("%s: the plan is for %s, and the image is %s: %v", archive, planned.Manifest, hashed.Digest, err)
		}
	}
}

func TestPreflightOfFilesHasNoPull(t *testing.T) {
	for _, image := range slices.Delete(localImages(t), 1, 2) { // An OCI layout is pulled, and can have an index.
		out, errs, code := inProcess(t, "preflight", "--store-dir", t.TempDir(), image)
		if code != 0 || strings.Contains(out, "plain pull") || strings.Contains(out, "download") || strings.Contains(out, "index push") {
			t.Errorf("%s: code %d:\n%s%s", image, code, out, errs)
		}
	}
}

func TestAnalysesSuggestTheDirectory(t *testing.T) {
	empty := httptest.NewServer(http.NotFoundHandler())
	defer empty.Close()
	name := empty.Listener.Addr().String() + "/model"
	t.Chdir(t.TempDir())
	if err := os.MkdirAll(name, 0o755); err != nil {
		t.Fatal(err)
	}
	for _, command := range []string{"estimate --hosts 2 --price 1", "plan --hosts 2", "preflight"} {
		_, errs, code := inProcess(t, append(strings.Fields(command), "--store-dir", t.TempDir(), name)...)
		if code != exitNoImage || !strings.Contains(errs, "write ./"+name) {
			t.Errorf("%s: code %d: %s", command, code, errs)
		}
	}
}

func TestCatalogueWithATotal(t *testing.T) {
	file := filepath.Join(t.TempDir(), "prices.csv")
	if err := os.WriteFile(file, []byte("name,usd_per_hour\nours,2\nTotal,2\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	if out, errs, _ := inProcess(t, "estimate", "instances", "--catalogue", file); !strings.Contains(out, "ours") || strings.Contains(out, "\nTotal") {
		t.Error(out, errs)
	}
}
