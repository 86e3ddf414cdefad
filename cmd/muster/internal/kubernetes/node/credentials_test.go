package node

import (
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/host"
)

func TestAgentsCredentialsFollowTheSecret(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &Pod{Host: &host.Host{Root: t.TempDir()}, IndexAuthFile: t.TempDir() + "/secret"}
		copied := p.Host.Root + host.AuthFile
		go p.keepCredentials(t.Context())
		after := func(err error) {
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(secretPoll)
			synctest.Wait()
		}
		for _, want := range []string{"first", "rotated"} {
			after(os.WriteFile(p.IndexAuthFile, []byte(want), 0o644))
			got, _ := os.ReadFile(copied)
			if info, err := os.Stat(copied); err != nil || info.Mode() != 0o600 || string(got) != want {
				t.Errorf("the copy has %q, want %q: %v, %v", got, want, info, err)
			}
		}
		after(os.Remove(p.IndexAuthFile))
		if _, err := os.Stat(copied); err == nil {
			t.Error("the copy outlives the Secret")
		}
	})
}
