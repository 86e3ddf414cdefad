package estimate

import (
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/tests/images"
)

func TestMiniClusterCountsInitImage(t *testing.T) {
	dir := t.TempDir()
	client, clientErr := origin.New(origin.Options{})
	layout, refErr := origin.ParseReference("oci:" + dir + "/image")
	err := errors.Join(clientErr, refErr, images.WriteLayout(dir+"/image", images.Layer(images.File("file", "content"))),
		os.WriteFile(dir+"/job.yaml", []byte("kind: MiniCluster\nspec: {size: 4, containers: [image: 'localhost:1/app']}"), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	for count, note := range map[int]string{2: "is counted with its default image", 1: "is not counted"} {
		open := func(ref string) (origin.Repository, error) { // No registry is asked.
			if count == 1 && strings.Contains(ref, "flux-view") {
				return nil, errors.New("no route")
			}
			return client.Repository(layout)
		}
		r, err := Run(t.Context(), open, []string{dir + "/job.yaml"}, Options{Times: 1, Pricing: Pricing{Price: "1"}})
		if err != nil {
			t.Fatal(err)
		}
		if len(r.Images) != count || !strings.Contains(strings.Join(r.Notes, " "), note) {
			t.Errorf("want %d images, got %+v with %q", count, r.Images, r.Notes)
		}
	}
	open := func(string) (origin.Repository, error) { return client.Repository(layout) }
	for _, sizes := range [][]string{{"10GB"}, {"10GB", "1GB"}, {"localhost:1/other"}} {
		count := len(sizes)
		r, err := Run(t.Context(), open, append(sizes, dir+"/job.yaml"), Options{Times: 1, Pricing: Pricing{Price: "1"}})
		if err != nil {
			t.Fatal(err)
		}
		if len(r.Images) != count || strings.Contains(strings.Join(r.Notes, " "), "init container is not counted") != (count == 1) {
			t.Errorf("with %q: %+v, %q", sizes, r.Images, r.Notes)
		}
	}
}
