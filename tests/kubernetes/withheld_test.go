package kubernetes

import (
	"slices"
	"testing"

	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

// The pods run while the registry withholds a layer that they do not read.
//
// The search for an index is given up after about 2 s, which the other cluster's reboots can exceed on two cores. So this test
// waits for those, and its file sorts last, so that no other test waits too.
func TestJobIsLazy(t *testing.T) {
	c := withChart(t)
	if second.last != nil {
		<-second.last
	}
	for _, registry := range registries {
		t.Run(shortName(registry), func(t *testing.T) {
			ctx, ns, ref := t.Context(), namespace(t, c), registry+"/"+unique("lazy")+":1"
			image, err := lab.Workload(ref, 1<<20)
			check(t, err)
			unread, err := lab.Workload(ref+" unread", 16<<20)
			check(t, err)
			// The upper layer's /data/0 hides that of the withheld one.
			withheld := unread.Layers[1]
			image.Layers = slices.Insert(image.Layers, 1, withheld)
			check(t, c.PushImage(ctx, ref, image))
			check(t, c.PushIndex(ctx, musterBinary(t), ref))
			check(t, c.Withhold(withheld.Digest))
			defer func() { check(t, c.Release(withheld.Digest)) }()

			runJob(t, c, ns, "train", ref, pullSecret(t, c, ns, registry, lab.Password))
			log, err := c.Requests(ref)
			check(t, err)
			for _, r := range log {
				if r.Ref == withheld.Digest && r.Status < 300 && r.Bytes > lab.MaxAccessCheck {
					t.Errorf("the registry sent %d bytes of the withheld layer", r.Bytes)
				}
			}
			check(t, c.Release(withheld.Digest))
			waitComplete(t, ref, c.Nodes()...)
		})
	}
}
