package peer

import (
	"errors"
	"net/netip"
	"testing"
)

type fixedSite struct {
	data     []netip.Prefix
	attached bool
	control  string
}

func (s fixedSite) Data() ([]netip.Prefix, bool) { return s.data, s.attached }
func (s fixedSite) Control(Host) string          { return s.control }

func TestOnlyRPCsLeaveDataNetwork(t *testing.T) {
	const onFabric, onControl = "10.2.0.1:1", "10.1.0.1:1"
	fabric := []netip.Prefix{netip.MustParsePrefix("10.2.0.0/16")}
	for name, x := range map[string]struct {
		site            fixedSite
		to, rpc, ranges string
	}{
		"both on the fabric":          {fixedSite{fabric, true, onControl}, onFabric, onFabric, onFabric},
		"to the controller":           {fixedSite{fabric, true, onControl}, onControl, onControl, ""},
		"to a stranger":               {fixedSite{fabric, true, ""}, onControl, "", ""},
		"from the controller":         {fixedSite{nil, false, onControl}, onFabric, onControl, onFabric},
		"between two off the fabric":  {fixedSite{fabric, false, onControl}, onControl, onControl, ""},
		"one network, without gossip": {fixedSite{}, onControl, onControl, onControl},
	} {
		for proto, want := range map[string]string{protoAsk: x.rpc, protoRanges: x.ranges} {
			addr, err := (&tcp{o: TCPOptions{Site: x.site}}).route(Host{"a", x.to}, proto)
			if want == "" && !errors.Is(err, ErrDenied) || want != "" && (err != nil || addr != want) {
				t.Errorf("%s, %s: %q, %v; want %q", name, proto, addr, err, want)
			}
		}
	}
}
