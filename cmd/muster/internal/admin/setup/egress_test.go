package setup

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

const enrootSample = "#http_proxy http://example:1\nENROOT_ROOTFS_WRITABLE yes\nhttps_proxy \t http://squid:3128 # site\r\nno_proxy=\"a.test, .b.test,10.*\"\n"

func TestProxyOfEnroot(t *testing.T) {
	for _, x := range []struct {
		conf, proxy, note string
		exceptions        []string
	}{
		{enrootSample, "http://squid:3128", `"10.*"`, []string{"a.test", ".b.test"}},
		{"http_proxy squid:3128", "http://squid:3128", "origin.proxy", nil},
		{"https_proxy http://me:secret@squid:3128", "", "EnvironmentFile", nil},
		{"https_proxy http://127.0.0.1:3128", "", "tunnel", nil},
		{"https_proxy $(site-proxy)", "", "is not a proxy", nil},
		{"#https_proxy", "", "", nil},
	} {
		dir := t.TempDir()
		for name, text := range map[string]string{"/enroot.conf": x.conf, "/agent.yaml": ""} {
			if err := os.WriteFile(dir+name, []byte(text), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		var c install.Change
		if err := addSettings(&c, dir+"/agent.yaml", sections{"origin": enrootProxy(dir + "/enroot.conf").settings(&c)}); err != nil {
			t.Fatal(err)
		}
		cfg, err := config.Load(dir+"/agent.yaml", nil)
		notes := strings.Join(c.Notes, "\n")
		if err != nil || cfg.Origin.Proxy != x.proxy || !slices.Equal(cfg.Origin.NoProxy, x.exceptions) ||
			!strings.Contains(notes, x.note) || strings.Contains(notes, "secret") {
			t.Errorf("%q: %+v, %v; notes: %s", x.conf, cfg.Origin, err, notes)
		}
	}
}

func FuzzParseEnrootConf(f *testing.F) {
	f.Add(enrootSample)
	f.Fuzz(func(t *testing.T, text string) {
		values := map[string]string{}
		parseEnrootConf(text, values)
		for name, value := range values {
			if name == "" || strings.ContainsAny(name+value, "#\n") {
				t.Errorf("%q = %q", name, value)
			}
		}
	})
}
