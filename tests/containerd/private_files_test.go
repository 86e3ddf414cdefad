package containerd

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// A header in a hosts.toml that only root can read serves containerd's lazy pulls and prestaging, but not the mirror's clients.
func TestLoginInPrivateHostsFile(t *testing.T) {
	t.Parallel()
	certs := t.TempDir()
	h := newStockHostsWith(t, 1, map[string]string{"origin.certs-dir": certs})[0]
	text := fmt.Sprintf("[host.%[1]q]\n[host.%[1]q.header]\nAuthorization = 'Basic %s'\n", "http://"+lab.OriginAddr, encoded(pullSecret))
	for _, root := range []string{certs, h.dir() + "/certs"} {
		file := filepath.Join(root, lab.OriginAddr, "hosts.toml")
		h.must(os.MkdirAll(filepath.Dir(file), 0o755))
		h.must(os.WriteFile(file, []byte(text), 0o600))
		h.must(os.Chmod(file, 0o600))
	}
	h.install(1, "--snapshotter", "--restart")
	h.pull(h.Ref("pause"))
	big, content := data("big", 5<<20)
	other, _ := data("other", 1<<20)
	pulled, prestaged := h.pushLayers("pulled", big), h.pushLayers("prestaged", other)
	h.pushIndex(pulled)
	logins["basic"](h)

	h.must(h.pullAs(pulled, nil))
	if mode, why := h.mode(pulled); mode != "lazy" {
		t.Errorf("mode %q, because %q", mode, why)
	}
	h.start(pulled).expect("cat big", content)
	h.awaitComplete()
	if _, stderr, code, err := h.agent.Muster(t.Context(), "prestage", "--wait", prestaged); code != 0 || err != nil {
		t.Errorf("prestage: exit code %d, %v: %s", code, err, stderr)
	}
	for _, path := range []string{"pulled/manifests/latest", "pulled/blobs/" + big.Digest, "prestaged/blobs/" + other.Digest} {
		url := "http://127.0.0.1:746/v2/" + path + "?ns=" + lab.OriginAddr
		if out, _ := h.agent.Command("curl", "-so", "/dev/null", "-w", "%{http_code}", url).Output(); string(out) != "401" {
			t.Errorf("%s without credentials: %s", path, out)
		}
	}
}
