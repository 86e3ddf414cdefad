package preflight

import (
	"testing"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

func TestImageFileNeedsNoFirstPull(t *testing.T) {
	file := origin.Descriptor{Digest: ztoc.IdentityOf("file"), Size: 1 << 30, Content: origin.Content{Format: ztoc.FormatSquashfs}}
	p := &Result{Image: "/app.sif", Link: 1000}
	if err := p.layers(origin.Image{Layers: []origin.Descriptor{file}}, image.ListedIndex{}); err != nil {
		t.Fatal(err)
	}
	p.cost()
	if p.FirstPull != 0 || len(p.Findings) != 1 || p.Findings[0].Level != levelNote {
		t.Errorf("a first pull of %d bytes, and %v", p.FirstPull, p.Findings)
	}
}
