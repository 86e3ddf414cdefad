package e2e

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"testing"

	api "github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/registry"
)

// startNodes runs agents n1 to nN without gossip, and returns the first one's host and the list for --hosts.
func startNodes(t *testing.T, n int, env ...string) (first *host, hosts string) {
	admin := newHost(t, 0)
	admin.must("agent", "init", admin.dir+"/keys", "--hosts", fmt.Sprintf("n[1-%d]", n))
	var list []string
	for i := n; i > 0; i-- {
		h, ip := newHost(t, 0), fmt.Sprintf("127.95.%d.%d", os.Getpid()%256, i)
		h.env = append([]string{"MUSTER_AGENT_SOCKET=" + h.dir + "/sock", "NOTIFY_SOCKET="}, env...)
		startService(t, h.command("agent", "--cluster-keys", fmt.Sprint(admin.dir, "/keys/hosts/n", i), "--agent-mounts", h.dir+"/mounts",
			"--hooks-jobs", h.dir+"/jobs", "--network-control", ip, "--agent-registry-networks", "127.0.0.1"))
		eventually(t, "the agent responds", func() bool { return h.muster("status").code == 0 })
		first, list = h, append(list, fmt.Sprintf("n%d=%s:7464", i, ip))
	}
	return first, strings.Join(list, ",")
}

// The common registry failures read the same on every route and node: one cause, and one remedy that the user can apply.
func TestFailureMessages(t *testing.T) {
	unindexed := bigImage(9) // so that nothing is mounted without its large layer
	good, layer := made(t, "messages", unindexed), unindexed.Layers[1].Descriptor.Digest
	answering := func(m registry.Match, status int, code, message string) string {
		p := front(t)
		p.Inject(m, 0, registry.Answer(status, fmt.Sprintf(`{"errors":[{"code":%q,"message":%q}]}`, code, message)))
		return through(p, good)
	}
	selfSigned := httptest.NewUnstartedServer(http.NotFoundHandler())
	selfSigned.Config.ErrorLog = log.New(io.Discard, "", 0)
	selfSigned.StartTLS()
	defer selfSigned.Close()
	certs, plain := t.TempDir(), front(t).Addr
	noError(t, os.Mkdir(certs+"/"+plain, 0o755))
	write(t, certs+"/"+plain+"/hosts.toml", fmt.Sprintf("server = \"https://%s\"\n", plain))
	unknown := strings.Repeat("x", 64) + ".invalid" // too long for DNS, so no server is asked

	// With four nodes, one is not a resolver.
	h, hosts := startNodes(t, 4, "MUSTER_ORIGIN_CERTS_DIR="+certs, "MUSTER_ORIGIN_RESOLVE_PATIENCE=200ms", "NO_PROXY=*", "no_proxy=*")
	const noRoute = ", and the node has never connected to it"
	all := registry.Match{}
	for _, tt := range []struct {
		name, image string
		code        int
		cause       string
		job, run    string // in the remedy
	}{
		{"no such tag", answering(all, 404, "MANIFEST_UNKNOWN", "manifest unknown"), 3, "not found: HTTP 404", "check name and tag", "check name and tag"},
		{
			"no such layer", answering(blobs(layer), 404, "BLOB_UNKNOWN", "blob unknown"), 3,
			"not found: blob " + layer + ": HTTP 404", "push the image again", "push the image again",
		},
		{"denied", answering(all, 403, "DENIED", "ask Ann; not Bob"), 4, "not authorised: HTTP 403: ask Ann, not Bob", "docker login", "docker login"},
		{"DNS", unknown + "/app:1", 5, "registry unreachable: DNS does not know " + unknown + noRoute, "spelling", "spelling"},
		{"refused", nobodyListens(t) + "/app:1", 5, "registry unreachable: connection refused" + noRoute, "try again later", "check the network"},
		{
			"plain HTTP", plain + "/app:1", 5, "registry unreachable: it does not use TLS",
			"ask an administrator to add " + plain + " to origin.plain-http", "--origin-plain-http " + plain,
		},
		{
			"bad certificate", selfSigned.Listener.Addr().String() + "/app:1", 5,
			"registry unreachable: its TLS certificate is from an unknown authority", "ask an administrator", "~/.config/containers/certs.d/",
		},
		{"429", answering(all, 429, "TOOMANYREQUESTS", "Too Many Requests"), 5, "too many requests: HTTP 429", "try again later", "try again later"},
		{"503", answering(all, 503, "UNAVAILABLE", "restarting"), 5, "registry unreachable: HTTP 503: restarting", "try again later", "try again later"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			expect := func(r result, code int, prefix, remedy string) {
				t.Helper()
				want := regexp.MustCompile("^muster: " + prefix + regexp.QuoteMeta(tt.image+": "+tt.cause) +
					"\ntry: [^;\n]*" + regexp.QuoteMeta(remedy) + "[^;\n]*\n$")
				if r.code != code || !want.MatchString(r.stderr) {
					t.Errorf("exit code %d, want %d; the message should match %q:\n%s", r.code, code, want, r.stderr)
				}
			}
			expect(h.muster("--quiet", "run", tt.image), 125, "", tt.run)
			expect(h.muster("--quiet", "stage", tt.image), tt.code, "1 of 1 nodes failed, first n1: image ", tt.job)
			r := h.muster("--quiet", "stage", tt.image, "--hosts", hosts, "--json")
			expect(r, tt.code, `4 of 4 nodes failed, first n\d: image `, tt.job)

			// The hooks show a node's error to users of srun, who have none of muster's flags.
			var report api.Report
			noError(t, json.Unmarshal([]byte(r.stdout), &report))
			for _, node := range report.Hosts {
				cause, remedy, _ := strings.Cut(node.Error, "; ")
				if node.Code != tt.code || cause != "image "+tt.image+": "+tt.cause || !strings.Contains(remedy, tt.job) || strings.Contains(remedy, "--") {
					t.Errorf("%s: exit code %d: %s", node.Host, node.Code, node.Error)
				}
			}
		})
	}
}
