package cluster

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// A host gets its keys when it boots, for a token. Its agent renews them itself, reads what has changed at SIGHUP, and leaves a line of what somebody may have to
// answer for.
func TestJoinAndReload(t *testing.T) {
	c := newCluster(t, 2, 0)
	i, _ := c.made("join", 3)
	if err := c.Issue(); err != nil {
		t.Fatal(err)
	}
	cluster := filepath.Join(c.Dir, "cluster")
	admin, h := c.Hosts[0], c.Hosts[1]
	ip := admin.IP()
	life := map[bool]string{true: "1m", false: "1h"}[long] // a minute has the agent renew it in time, after 40 s
	issuer := admin.Command(binary, "agent", "issue", cluster, "--listen", ip+":7465", "--life", life)
	if err := issuer.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if pid, err := lab.PID(issuer); err == nil {
			syscall.Kill(pid, syscall.SIGTERM)
		}
		issuer.Wait()
	}()
	muster := func(on *lab.Host, args ...string) (string, int) {
		t.Helper()
		out, errs, code, err := on.Muster(t.Context(), args...)
		if err != nil {
			t.Fatal(err)
		}
		return out + errs, code
	}
	out, code := muster(admin, "agent", "token", cluster, "--hosts", h.Name, "--json")
	tokens := map[string]string{}
	if err := json.Unmarshal([]byte(out), &tokens); err != nil || code != 0 {
		t.Fatal(code, err, out)
	}
	keys := filepath.Join(h.Dir, "keys")
	join := []string{"agent", "join", ip, "--name", h.Name, "--cluster-keys", keys, "--token", tokens[h.Name]}
	until(t, "the issuer answers", func() bool {
		out, code = muster(h, join...)
		return code == 0
	})
	if out, code := muster(h, join...); code != 4 || !strings.Contains(out, "was used") {
		t.Errorf("a token twice: exit code %d: %s", code, out)
	}
	c.start(lab.StartOptions{}, admin)
	c.start(lab.StartOptions{Keys: keys, Set: map[string]string{"cluster.issuer": `"` + ip + `"`}}, h)
	c.stage(h, 0, i, "--hosts", c.Names(), "--ready", "complete", "--job", "one")

	says := func(what string) func() bool {
		return func() bool {
			b, err := os.ReadFile(h.Log())
			return err == nil && strings.Contains(string(b), what)
		}
	}
	if long {
		until(t, "a new certificate", says("renewed this node's certificate"))
	} else if out, code := muster(h, "agent", "join", ip, "--cluster-keys", keys); code != 0 {
		t.Errorf("renew: exit code %d: %s", code, out)
	}
	config := filepath.Join(h.Dir, "agent.yaml")
	b, err := os.ReadFile(config)
	if err != nil {
		t.Fatal(err)
	}
	changed := strings.Replace(strings.Replace(string(b), "level: info", "level: debug", 1), "quota: 20GiB", "quota: 21GiB", 1)
	if err := os.WriteFile(config, []byte(changed), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := h.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	until(t, "what was read again", says(`"needs a restart":["store.quota"]`))
	if out, code := muster(h, "unstage", "one"); code != 0 {
		t.Errorf("unstage: %s", out)
	}
	for _, event := range []string{"stage-asked", "unstage"} {
		if !says(`"msg":"audit","event":"` + event + `"`)() {
			t.Errorf("no audit line of %s", event)
		}
	}
}

// until waits up to a minute for something.
func until(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !ok(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("a minute and still not: %s", what)
		}
	}
}
