package origin

import (
	"context"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/tests/registry"
)

func TestMayReach(t *testing.T) {
	all := []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")}
	for _, tt := range []struct {
		ip     string
		listed []netip.Prefix
		may    bool
	}{
		{"8.8.8.8", nil, true},
		{"2001:4860:4860::8888", nil, true},
		{"10.1.2.3", nil, false},
		{"10.1.2.3", SiteNetworks, true},
		{"fd12::1", SiteNetworks, true},
		{"::ffff:10.1.2.3", nil, false},
		{"64:ff9b::a01:203", nil, false},
		{"64:ff9b::808:808", nil, true},
		{"127.0.0.1", SiteNetworks, false},
		{"127.0.0.1", all, true},
		{"::1", SiteNetworks, false},
		{"0.0.0.0", SiteNetworks, false},
		{"fe80::1%eth0", SiteNetworks, false},
		{"100.64.1.1", SiteNetworks, false},
		{"224.0.0.1", SiteNetworks, false},
		{"169.254.169.254", SiteNetworks, false},
		{"169.254.169.254", all, false},
		{"fd00:ec2::254", SiteNetworks, false},
		{"168.63.129.16", all, false},
		{"169.254.169.254", []netip.Prefix{netip.MustParsePrefix("169.254.169.254/32")}, true},
	} {
		if err := checkAddress(netip.MustParseAddr(tt.ip), tt.listed); (err == nil) != tt.may {
			t.Errorf("%s with %v: %v", tt.ip, tt.listed, err)
		}
	}
}

// A daemon asks no registry at an address that is not listed, whatever leads there: its own name, a redirect, a token server, a proxy.
func TestNetworks(t *testing.T) {
	t.Parallel()
	w := newWorld(t, registry.Options{})
	o := quick()
	o.Networks = []netip.Prefix{}
	_, err := readRange(context.Background(), w.open(o), layer().Digest, middle)
	wantError(t, err, ErrUnauthorized, "127.0.0.1", "agent.registry-networks")
	if w.Count(registry.Match{}) > 0 {
		t.Error("the registry was asked")
	}

	o.Networks = []netip.Prefix{netip.MustParsePrefix("127.0.0.1/32")}
	repo := w.open(o)
	wantRange(t, repo, middle)
	forbidden, err := registry.Tripwire(t, "127.0.0.2:0")
	if err != nil {
		t.Fatal(err)
	}
	w.Inject(anyBlob, 1, registry.Answer(http.StatusTemporaryRedirect, "", "Location", "http://"+forbidden+"/blob"))
	_, err = readRange(context.Background(), w.open(o), layer().Digest, middle)
	wantError(t, err, ErrUnauthorized, "127.0.0.2", "agent.registry-networks")
	w.Inject(anyBlob, 1, registry.Answer(http.StatusUnauthorized, "", "Www-Authenticate", `Bearer realm="http://`+forbidden+`/token"`))
	_, err = readRange(context.Background(), w.open(o), layer().Digest, middle)
	wantError(t, err, ErrUnauthorized, "127.0.0.2", "agent.registry-networks")

	// A proxy is reached wherever it is, and not for what may not be reached without it.
	o.Networks = []netip.Prefix{}
	o.Proxy = func(*http.Request) (*url.URL, error) { return &url.URL{Scheme: "http", Host: w.Addr}, nil }
	_, err = readRange(context.Background(), w.open(o), layer().Digest, middle)
	wantError(t, err, ErrUnauthorized, "127.0.0.1", "agent.registry-networks")
}

// The hosts of hosts.toml are the administrator's: they need not be listed once more.
func TestNamedHostsAreReached(t *testing.T) {
	t.Parallel()
	w := newWorld(t, registry.Options{})
	o := quick()
	o.Networks, o.CertsDir = []netip.Prefix{}, t.TempDir()
	dir := filepath.Join(o.CertsDir, w.Addr)
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "hosts.toml"), []byte("server = \"http://"+w.Addr+"\"\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	wantRange(t, w.open(o), middle)
}
