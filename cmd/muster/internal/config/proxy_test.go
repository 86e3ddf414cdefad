package config

import (
	"net/http"
	"testing"
)

func TestProxy(t *testing.T) {
	t.Setenv("HTTPS_PROXY", "http://shell:1")
	t.Setenv("NO_PROXY", "direct.test")
	const both = "origin: {proxy: 'squid:3128', no-proxy: [.site.test, 10.0.0.0/8]}"
	for _, x := range []struct{ file, url, want string }{
		{"", "https://r.test", "http://shell:1"},
		{"origin: {no-proxy: r.test}", "https://r.test", ""},
		{both, "https://r.test", "http://squid:3128"},
		{both, "http://r.test:5000", "http://squid:3128"},
		{both, "https://r.site.test", ""},
		{both, "https://10.1.2.3:5000", ""},
		{both, "https://direct.test", ""},
	} {
		c, err := loadText(t, x.file)
		if err != nil {
			t.Fatal(err)
		}
		r, _ := http.NewRequest(http.MethodGet, x.url, nil)
		got := ""
		if u, err := c.Proxy()(r); err != nil {
			t.Fatal(err)
		} else if u != nil {
			got = u.String()
		}
		if got != x.want {
			t.Errorf("%q, %s: proxy %q, want %q", x.file, x.url, got, x.want)
		}
	}
	for _, bad := range []string{"proxy: ftp://p", "proxy: 'http://'", "proxy: http://p/proxy.pac", "proxy: a b", "no-proxy: [https://r.test]", "no-proxy: a b", "no-proxy: ['10.*']"} {
		if _, err := loadText(t, "origin:\n  "+bad); err == nil {
			t.Errorf("%s is accepted", bad)
		}
	}
}

func FuzzParseProxy(f *testing.F) {
	f.Add("socks5://user:password@[::1]:1080/")
	f.Fuzz(func(t *testing.T, s string) {
		if u, err := ParseProxy(s); err == nil && u.Hostname() == "" {
			t.Errorf("%q has no host", s)
		}
	})
}
