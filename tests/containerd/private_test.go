package containerd

import (
	"context"
	"encoding/base64"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/registry"
)

// pullSecret is what kubelet sends for an imagePullSecret.
var pullSecret = &cri.AuthConfig{Username: "team", Password: "correct-horse"}

func encoded(a *cri.AuthConfig) string {
	return base64.StdEncoding.EncodeToString([]byte(a.Username + ":" + a.Password))
}

// logins are the ways in which a registry asks for pullSecret.
var logins = map[string]func(*host){
	"basic": func(h *host) {
		h.Origin.Inject(registry.Match{Where: func(r *registry.Record) bool { return r.Auth != "Basic "+encoded(pullSecret) }}, 0,
			registry.Answer(401, `{"errors":[{"code":"UNAUTHORIZED"}]}`, "Www-Authenticate", `Basic realm="test"`))
	},
	"token": func(h *host) {
		_, err := h.RequireTokens(registry.TokenOptions{User: pullSecret.Username, Password: pullSecret.Password, TTL: 2 * time.Second})
		h.must(err)
	},
}

func (h *host) pullAs(ref string, auth *cri.AuthConfig) error {
	ctx, cancel := context.WithTimeout(h.t.Context(), bound)
	defer cancel()
	_, err := h.Images.PullImage(ctx, &cri.PullImageRequest{Image: &cri.ImageSpec{Image: ref}, Auth: auth})
	return err
}

// TestPrivate pulls private images lazily. The download begins a few seconds later, when the first token has expired.
func TestPrivate(t *testing.T) {
	t.Parallel()
	for name, requireLogin := range logins {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newStockHosts(t, 1)[0]
			saved := filepath.Join(filepath.Dir(h.agent.Socket()), "credentials")
			if name == "basic" { // as /run is; on a disk, nothing is saved
				h.must(h.agent.Command("sh", "-c", `mkdir "$0" && mount -t tmpfs tmpfs "$0"`, saved).Run())
			}
			h.install(1, "--snapshotter", "--restart")
			h.pull(h.Ref("pause"))
			big, content := data("big", 5<<20)
			other, otherContent := data("other", 5<<20)
			ref, known := h.pushLayers("private", big), h.pushMultiPlatform("known", other)
			h.pushIndex(ref)
			h.pushIndex(known)
			h.ctr("content", "fetch", "--plain-http", "--metadata-only", known) // containerd will not ask for this manifest again
			requireLogin(h)

			refused := func() {
				t.Helper()
				for _, auth := range []*cri.AuthConfig{nil, {Username: pullSecret.Username, Password: "wrong"}} {
					if h.pullAs(ref, auth) == nil {
						t.Errorf("a pull with %v succeeds", auth)
					}
				}
				for _, path := range []string{"manifests/latest", "blobs/" + big.Digest} {
					url := "http://127.0.0.1:746/v2/private/" + path + "?ns=" + lab.OriginAddr
					if out, _ := h.agent.Command("curl", "-so", "/dev/null", "-w", "%{http_code}", url).Output(); string(out) != "401" {
						t.Errorf("%s without credentials: %s", path, out)
					}
				}
			}
			refused()
			h.must(h.pullAs(ref, pullSecret))
			if mode, why := h.mode(ref); mode != "lazy" {
				t.Errorf("mode %q, because %q", mode, why)
			}
			h.start(ref).expect("cat big", content)
			h.awaitComplete()
			refused()

			// The agent dies before it has the image. Its successor goes on with the same credentials or, if they are lost,
			// with those of the next pull.
			h.Origin.Inject(registry.Match{Ref: other.Digest}, 1, registry.Hang())
			h.must(h.pullAs(known, pullSecret))
			if mode, why := h.mode(known); mode != "lazy" {
				t.Errorf("mode %q, because %q", mode, why)
			}
			h.until("the download begins", func() error {
				if h.Origin.Count(registry.Match{Ref: other.Digest, Where: func(r *registry.Record) bool { return r.Fault != "" }}) == 0 {
					return context.DeadlineExceeded
				}
				return nil
			})
			h.agent.Kill()
			if kept := h.agent.Command("grep", "-rqs", ".", saved).Run() == nil; kept != (name == "basic") {
				t.Errorf("credentials were saved: %v", kept)
			}
			if h.startAgent(); name == "token" {
				h.must(h.pullAs(known, pullSecret))
			}
			h.awaitComplete()
			h.until("the credentials are deleted", func() error {
				return h.agent.Command("sh", "-c", "! grep -rqs . "+saved).Run()
			})
			h.start(known).expect("cat other", otherContent)

			found, _ := exec.Command("grep", "-rlF", "-e", pullSecret.Password, "-e", encoded(pullSecret), h.agent.Store(), h.agent.Log()).Output()
			if len(found) > 0 {
				t.Errorf("the password is in:\n%s", found)
			}
		})
	}
}
