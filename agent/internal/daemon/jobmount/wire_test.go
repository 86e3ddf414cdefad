package jobmount

import (
	"testing"

	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
)

func TestWire(t *testing.T) {
	wiretest.Message[record](t, "job-record")
	wiretest.Message[secretRecord](t, "secret-record")
}
