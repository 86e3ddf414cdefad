package mounts

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
	"github.com/muster-hpc/muster/agent/origin"
)

// What an image's config brings into /run is small, whatever the image says.
func TestStartConfig(t *testing.T) {
	b, err := startConfig(origin.Config{Env: []string{"A=b"}, Labels: map[string]string{"l": strings.Repeat("x", 4<<20)}})
	if err != nil || string(b) != `{"config":{"Env":["A=b"]}}` {
		t.Errorf("%d bytes, %v", len(b), err)
	}
	if _, err := startConfig(origin.Config{Env: []string{"A=" + strings.Repeat("x", 4<<20)}}); err == nil {
		t.Error("4 MB of environment are taken")
	}
}

func TestWire(t *testing.T) {
	wiretest.Message[request](t, "mount-request")
	wiretest.Golden(t, "mount-dirs", []string{new(Table).dir("id"), new(Table).squashfsDir("id")})
}
