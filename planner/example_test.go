package planner_test

import (
	"fmt"
	"log"

	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// This plans the distribution of a 1 GiB layer to 64 nodes, of which only the first can reach the registry. Every node that has
// the same spec computes the same plan.
func ExampleNew() {
	layer := ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("layer")), Size: 1 << 30}
	spec := &planner.JobSpec{
		Planner:  planner.Version,
		Job:      "4711",
		Image:    "registry.example.org/app:1",
		Manifest: ztoc.DigestOf([]byte("manifest")),
		Blobs:    []planner.Blob{{BlobRef: layer, Kind: planner.Layer}},
	}
	for i := range 64 {
		name := fmt.Sprint("node", i)
		spec.Hosts = append(spec.Hosts, planner.Host{Name: name, Addr: name + ":7464", Seed: i == 0})
	}
	plan, err := planner.New(spec)
	if err != nil {
		log.Fatal(err)
	}
	fromRegistry := map[string]int64{}
	for tree := range plan.Trees() {
		fromRegistry[spec.Hosts[plan.Root(tree)].Name] += plan.Bytes(tree)
	}
	fmt.Println(fromRegistry)
	// Output: map[node0:1073741824]
}
