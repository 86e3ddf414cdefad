package enroll

import (
	"context"
	"fmt"
	"os/exec"
)

// A Realm is how the scheduler's nodes authenticate each other.
type Realm struct {
	Munge    Munge
	SlurmKey SlurmKey // if set, it takes the place of MUNGE
}

// Available returns an error if this node cannot authenticate in the realm.
func (m Realm) Available() error {
	if m.SlurmKey != "" {
		return nil
	}
	if _, err := exec.LookPath("munge"); err != nil {
		return fmt.Errorf("%w; without MUNGE or Slurm's slurm.key, enroll nodes with 'muster agent token'", err)
	}
	return nil
}

func (m Realm) encode(ctx context.Context, msg message) ([]byte, error) {
	if m.SlurmKey != "" {
		return m.SlurmKey.encode(msg)
	}
	return m.Munge.encode(ctx, msg)
}

func (m Realm) decode(ctx context.Context, credential []byte, kind string) (message, error) {
	if m.SlurmKey != "" {
		return m.SlurmKey.decode(credential, kind)
	}
	return m.Munge.decode(ctx, credential, kind)
}
