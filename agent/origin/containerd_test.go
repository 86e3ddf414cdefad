package origin

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"testing"

	"github.com/containerd/containerd/v2/core/remotes/docker"
	"github.com/containerd/containerd/v2/core/remotes/docker/auth"
	"github.com/containerd/containerd/v2/core/remotes/docker/config"
)

// Both implementations derive the same endpoints from the same valid files. No request is sent.
func TestHostsMatchContainerd(t *testing.T) {
	userWith(t, "", nil)
	for _, text := range []string{
		"",
		"server = 'other.example'",
		"server = 'http://other.example/prefix/'\ncapabilities = ['pull']",
		"capabilities = ['pull']\n[header]\nX-A = 'b'",
		"[host.'z.example']\n[host.'http://a.example:81/v2/']\ncapabilities = ['Pull', 'resolve']",
		"[host.'m.example/v2/project']\noverride_path = true\n[host.'n.example']\noverride_path = true",
		"[host.'m.example']\nskip_verify = true\nfuture = 1\n[host.'m.example'.header]\nX-A = ['b', 'c']",
		"[host.'m.example']\r\ndial_timeout = '1s'\r\n",
	} {
		for dir, name := range map[string]string{
			"docker.io": "docker.io", "r.example_5000_": "r.example:5000", "r.example:5000": "r.example:5000",
			"_default": "r.example", "r.example": "r.example:5000",
		} {
			o := quick()
			o.CertsDir = t.TempDir()
			writeFile(t, text, o.CertsDir, dir, "hosts.toml")
			theirs, err := config.ConfigureHosts(t.Context(), config.HostOptions{HostDir: config.HostDirFromRoot(o.CertsDir)})(name)
			if err != nil {
				t.Fatal(err)
			}
			var got, want []string
			for _, h := range theirs {
				has := h.Capabilities.Has
				want = append(want, fmt.Sprintln(h.Scheme, h.Host, h.Path, h.Header,
					has(docker.HostCapabilityPull), has(docker.HostCapabilityResolve), has(docker.HostCapabilityPush)))
			}
			for _, e := range openRepo(t, newClient(t, o), name+"/app").(*remote).up.endpoints {
				h := e.cfg
				got = append(got, fmt.Sprintln(h.base.Scheme, h.base.Host, h.base.Path, h.header, h.pull, h.resolve, h.push))
			}
			if !slices.Equal(got, want) {
				t.Errorf("%q in %s:\n got %q\nwant %q", text, dir, got, want)
			}
		}
	}
}

// containerd's parser reads only the first challenge of a header, which is why it is not used here.
func TestChallengesMatchContainerd(t *testing.T) {
	for _, header := range []string{
		`Bearer realm="https://a.example/token?x=1",service="s",scope="repository:a/b:pull,push repository:c:pull"`,
		`bearer Realm="https://a.example/", error="invalid_token", service=""`,
		`Basic realm="a \"quoted\" word",charset=UTF-8`,
	} {
		got, want := parseChallenges(header), auth.ParseAuthHeader(http.Header{"Www-Authenticate": {header}})
		if len(got) != 1 || !maps.Equal(got[0].params, want[0].Parameters) {
			t.Errorf("%s: %v, want %v", header, got, want)
		}
	}
}
