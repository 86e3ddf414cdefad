package catalog

import (
	"context"
	"fmt"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

func TestWire(t *testing.T) {
	wiretest.RPC(t, imageRPC)
	wiretest.RPC(t, inventoryRPC)
	wiretest.RPC(t, readIndexRPC)
	wiretest.RPC(t, authorizeRPC)
	wiretest.RPC(t, profileRPC)
	wiretest.RPC(t, versionsRPC)
	wiretest.RPC(t, awaitBlobRPC)
	wiretest.RPC(t, awaitDocumentRPC)
	img := origin.Image{Manifest: []byte("manifest"), Config: []byte("config")}
	wiretest.Golden(t, "credential-proof", proof("node", img, map[string]string{"b": "u:p", "a": "v:q"}))
	img.Layers = []origin.Descriptor{{Digest: "large", Size: 1 << 20}, {Digest: "small", Size: 100}}
	key, err := sampleKey(t.Context(), img, func(_ context.Context, s sample) ([]byte, error) {
		return fmt.Append(nil, s.layer.Digest, s.Start, s.End), nil
	})
	if err != nil {
		t.Fatal(err)
	}
	wiretest.Golden(t, "sample-proof", sampleProof(key, "node"))
	ref, err := origin.ParseReference("registry.example/image:1")
	if err != nil {
		t.Fatal(err)
	}
	wiretest.Golden(t, "directory-keys", []ztoc.Digest{indexKey("layer"), profileKey("start"), imageKey(ref, "linux/arm64")})
}

func TestElect(t *testing.T) {
	for _, c := range []struct {
		votes  string // one letter per node
		quorum int
		want   ztoc.Digest
	}{{"", 1, ""}, {"a", 1, "a"}, {"a", 2, ""}, {"ab", 2, ""}, {"abb", 2, "b"}, {"aabbb", 2, "b"}, {"aaa", 0, ""}} {
		answers := []answer[inventory]{{}, {}} // nodes without an index do not agree on one
		for _, v := range c.votes {
			has := inventory{Indexes: map[ztoc.Digest]ztoc.BlobRef{"layer": {Digest: ztoc.Digest(v)}}}
			answers = append(answers, answer[inventory]{value: has})
		}
		if got, holders := elect(answers, "layer", c.quorum); got.Digest != c.want || (holders == nil) != (c.want == "") {
			t.Errorf("%+v: elected %q with %d votes", c, got.Digest, len(holders))
		}
	}
}
