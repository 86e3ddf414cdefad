package control_test

import (
	"errors"
	"net"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
)

// The kernel accepts connections for a frozen agent.
func TestFrozenAgent(t *testing.T) {
	t.Parallel()
	socket := t.TempDir() + "/agent.sock"
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	c, err := control.Dial(socket)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	_, err = c.Status(t.Context(), control.StatusRequest{})
	if want := "no agent answers on socket " + socket + ": it is restarting, stopped or stuck"; !errors.Is(err, control.ErrNoAgent) || err.Error() != want {
		t.Error(err)
	}
}
