package agent_test

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/containerd/containerd/v2/core/remotes/docker"
	"github.com/containerd/containerd/v2/core/remotes/docker/config"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/muster-hpc/muster/configs/runtimes"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// skopeo copies an image through a node's mirror.
func (w *world) skopeo(n *node, args ...string) (string, error) {
	w.t.Helper()
	dir := w.t.TempDir()
	host, rest, _ := strings.Cut(w.image, "/")
	from := "docker://" + n.agent.MirrorAddr() + "/" + strings.Replace(host, ":", "_", 1) + "/" + rest
	cmd := exec.CommandContext(w.t.Context(), "skopeo", append([]string{"copy", "--src-tls-verify=false", from, "dir:" + filepath.Join(dir, "copy")}, args...)...)
	cmd.Env = append(cmd.Environ(), "HOME="+dir, "XDG_RUNTIME_DIR="+dir)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// Skopeo and podman share the code that pulls: it checks every digest, and shows credentials where the mirror's first answer asks for them.
func TestMirrorSkopeo(t *testing.T) {
	t.Run("public", func(t *testing.T) {
		w := newWorld(t, 300_000, 4_000_000)
		if out, err := w.skopeo(w.mirrors(1, nil)[0]); err != nil {
			t.Errorf("%v: %s", err, out)
		}
	})
	t.Run("private", func(t *testing.T) {
		w := newWorld(t, 300_000, 4_000_000)
		if _, err := w.proxy.RequireTokens(registry.TokenOptions{User: "ann", Password: "secret"}); err != nil {
			t.Fatal(err)
		}
		n := w.mirrors(1, nil)[0]
		if out, err := w.skopeo(n); err == nil {
			t.Errorf("without credentials: %s", out)
		}
		if out, err := w.skopeo(n, "--src-creds", "ann:wrong"); err == nil {
			t.Errorf("with a wrong password: %s", out)
		}
		if out, err := w.skopeo(n, "--src-creds", "ann:secret"); err != nil {
			t.Errorf("%v: %s", err, out)
		}
	})
}

// containerd pulls an image with containerd's own resolver and the hosts.toml that 'muster install containerd' writes, and says who has asked the
// registry. users are the credentials that it has for hosts.
func (w *world) containerd(mirror string, users map[string]string) (agents map[string]bool, err error) {
	w.t.Helper()
	certs := w.t.TempDir()
	hosts, err := runtimes.HostsBeside("", mirror, nil)
	if err == nil {
		err = os.Mkdir(filepath.Join(certs, "_default"), 0o755)
	}
	if err == nil {
		err = os.WriteFile(filepath.Join(certs, "_default", "hosts.toml"), []byte(hosts), 0o644)
	}
	if err != nil {
		w.t.Fatal(err)
	}
	w.proxy.ResetLog()
	ctx := w.t.Context()
	r := docker.NewResolver(docker.ResolverOptions{Hosts: config.ConfigureHosts(ctx, config.HostOptions{
		HostDir: config.HostDirFromRoot(certs), DefaultScheme: "http",
		Credentials: func(host string) (string, string, error) {
			user, password, _ := strings.Cut(users[host], ":")
			return user, password, nil
		},
	})})
	name, d, err := r.Resolve(ctx, w.image)
	if err != nil {
		return nil, err
	}
	f, err := r.Fetcher(ctx, name)
	if err != nil {
		return nil, err
	}
	fetch := func(d ocispec.Descriptor) []byte {
		body, e := f.Fetch(ctx, d)
		if e != nil {
			err = errors.Join(err, e)
			return nil
		}
		defer body.Close()
		b, e := io.ReadAll(body)
		if e == nil && ztoc.DigestOf(b) != ztoc.Digest(d.Digest) {
			e = ztoc.ErrMismatch
		}
		err = errors.Join(err, e)
		return b
	}
	var m ocispec.Manifest
	if e := json.Unmarshal(fetch(d), &m); e != nil {
		return nil, errors.Join(err, e)
	}
	for _, d := range append(m.Layers, m.Config) {
		fetch(d)
	}
	agents = map[string]bool{}
	for _, q := range w.proxy.Log(registry.Match{Kind: registry.Blob}) {
		if q.Status == http.StatusOK || q.Status == http.StatusPartialContent {
			program, _, _ := strings.Cut(q.Agent, "/")
			agents[program] = true
		}
	}
	return agents, err
}

func TestMirrorContainerd(t *testing.T) {
	const ann = "ann:secret"
	for _, tt := range []struct {
		name            string
		private, gone   bool // the image; the agent
		atMirror, atReg string
		want            string // who has asked the registry for blobs; empty: the pull fails
	}{
		{"public", false, false, "", "", "muster"},
		{"no agent", false, true, "", "", "containerd"},
		{"private, the secret is for all hosts", true, false, ann, ann, "muster"},
		{"private, the secret is for the registry alone", true, false, "", ann, "containerd"},
		{"private, no agent", true, true, "", ann, "containerd"},
		{"private, no secret", true, false, "", "", ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t, 300_000, 4_000_000)
			n := w.mirrors(1, nil)[0]
			if tt.private {
				if _, err := w.proxy.RequireTokens(registry.TokenOptions{User: "ann", Password: "secret"}); err != nil {
					t.Fatal(err)
				}
			}
			if tt.gone {
				n.stop()
			}
			got, err := w.containerd(n.agent.MirrorAddr(), map[string]string{n.agent.MirrorAddr(): tt.atMirror, w.proxy.Addr: tt.atReg})
			if tt.want == "" && err == nil || tt.want != "" && (err != nil || len(got) != 1 || !got[tt.want]) {
				t.Errorf("%v, asked by %v, want %q", err, got, tt.want)
			}
		})
	}
}
