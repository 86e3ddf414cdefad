package peer

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"testing"

	"github.com/muster-hpc/muster/ztoc"
)

// Agents of other versions read these encodings. MUSTER_UPDATE_GOLDEN=1 rewrites the file.
func TestGoldenFrames(t *testing.T) {
	hello, err1 := appendHello(nil, Hello{Plan: "plan", Rank: 3, Priority: ztoc.Prefetch, Grant: []byte("grant")})
	digest, err2 := appendDigest(nil, ztoc.DigestOf(nil))
	if err := errors.Join(err1, err2); err != nil {
		t.Fatal(err)
	}
	ranges := appendRanges(nil, []ztoc.Range{{End: 4096}, {Start: 1 << 20, End: 1 << 30}})
	want := append(digest, ranges...)
	var got []byte
	add := func(name string, h header, payload []byte) {
		got = fmt.Appendf(got, "%s %x\n", name, frame(h, payload))
	}
	add("hello", header{kind: kindHello}, hello)
	add("want", header{kind: kindWant, want: 1}, want)
	add("bring", header{kind: kindBring, want: 1}, want)
	add("soon", header{kind: kindSoon, want: 1}, want)
	add("data", header{kind: kindData, want: 1, offset: 4096}, []byte("data"))
	add("missing", header{kind: kindMissing, want: 1}, ranges)
	add("end", header{kind: kindEnd, want: 1}, nil)
	add("beat", header{kind: kindBeat}, nil)
	for _, err := range []error{ErrNotHere, ErrBusy, ErrDenied, ErrProtocol} {
		add("refused", header{kind: kindRefused, want: 1, offset: refusal(err)}, nil)
	}
	member := Member{Data: netip.MustParseAddrPort("192.0.2.1:7464"), Version: "v1", Rate: 2, Epoch: 300}
	got = fmt.Appendf(got, "gossip %x\n", appendMeta(nil, member))

	const path = "testdata/frames.golden"
	if os.Getenv("MUSTER_UPDATE_GOLDEN") == "1" {
		if err := os.WriteFile(path, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if golden, err := os.ReadFile(path); err != nil || string(got) != string(golden) {
		t.Errorf("got\n%swant\n%s%v", got, golden, err)
	}
}
