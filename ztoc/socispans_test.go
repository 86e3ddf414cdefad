package ztoc

import (
	"bytes"
	"math/rand/v2"
	"testing"
)

func TestOnePassGivesBothTables(t *testing.T) {
	defer func(was bool) { queuesSpans = was }(queuesSpans)
	build := func(blob []byte, o BuildOptions) *Ztoc {
		z, _, err := Build(bytes.NewReader(blob), o)
		noError(t, err)
		return z
	}
	pack := func(z *Ztoc) []byte {
		packed, err := Pack(z)
		noError(t, err)
		return packed
	}
	const small, large = 32 << 10, 300 << 10
	layer := tarOf(t, someFiles(40)...)
	for name, blob := range map[string][]byte{
		"empty": gz(t, tarOf(t)), "members": members(t, rand.New(rand.NewPCG(1, 2)), layer, 9), "several chunks": denseLayer(t, 8),
	} {
		first, second := pack(build(blob, BuildOptions{SpanSize: small})), pack(build(blob, BuildOptions{SpanSize: large}))
		for _, cores := range []int{1, 6} {
			queuesSpans = !queuesSpans
			z := build(blob, BuildOptions{SpanSize: small, SOCISpanSize: large, Cores: cores})
			if z.ForSOCI() == nil || !bytes.Equal(pack(z), first) || !bytes.Equal(pack(z.ForSOCI()), second) {
				t.Errorf("%s on %d cores: not the tables of two passes", name, cores)
			}
		}
	}
	for size, blob := range map[int64][]byte{small: layer, large: zsFrames(t, layer, small), 1: gz(t, layer)} {
		if z := build(blob, BuildOptions{SOCISpanSize: size}); z.ForSOCI() != nil {
			t.Errorf("a %s layer has a second table with spans of %d bytes", z.Format, size)
		}
	}
}
