package main

import (
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/plan"
	"github.com/muster-hpc/muster/tests/images"
)

// localImages returns a squashfs, an OCI layout and an archive of it.
func localImages(t *testing.T) []string {
	dir, data := t.TempDir(), make([]byte, 4<<20)
	rand.NewChaCha8([32]byte{}).Read(data)
	layer := images.Layer(images.File("data", string(data)))
	if err := images.WriteImage(dir+"/layout", images.Image{Layers: []images.Blob{layer}}); err != nil {
		t.Fatal(err)
	}
	script := `cd "$0" && tar -C layout -cf app.tar . && mksquashfs layout app.sqsh -quiet -noD`
	if out, err := exec.Command("sh", "-c", script, dir).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return []string{dir + "/app.sqsh", "oci:" + dir + "/layout", "oci-archive:" + dir + "/app.tar"}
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
	cache := filepath.Join(t.TempDir(), "store")
	for _, image := range localImages(t) {
		planned := jsonOf[plan.Plan](t, "plan", "--store-dir", cache, "--hosts", "64", "--instance", "p5.48xlarge", image)
		if want := estimated(t, "--hosts 64 --instance p5.48xlarge", image).Summary[0]; planned.Summary[0] != want {
			t.Errorf("%s: the plan has %+v, and the estimate %+v", image, planned.Summary[0], want)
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
