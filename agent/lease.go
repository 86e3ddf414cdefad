package agent

import (
	"context"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/client"
	"github.com/muster-hpc/muster/agent/origin"
)

// LeaseOptions configure OpenLeased.
type LeaseOptions struct {
	Socket string
	// Direct returns where to read the layers while there is no agent. An origin.File without options is made to
	// read the version that the agent has resolved.
	Direct func(origin.Image) (fetch.Origin, error)
	// OnFileRead, if not nil, is called before so many bytes are read from such a File.
	OnFileRead func(bytes int64)
}

// A Lease keeps an image staged by the node's agent, for a process that mounts it by itself. It is renewed when the agent
// restarts. Meanwhile, and if the agent fails, the layers come from LeaseOptions.Direct.
type Lease struct{ lease *client.Lease }

// OpenLeased opens an image through the node's agent. Each node in q.Hosts makes the same call. Of o, the store and the
// fields that concern presentation apply. Close the image before the Lease.
func OpenLeased(ctx context.Context, lo LeaseOptions, q control.StageRequest, o image.Options) (*image.Image, *Lease, error) {
	img, lease, err := client.OpenLeased(ctx, client.LeaseOptions(lo), q, o)
	if err != nil {
		return nil, nil, err
	}
	return img, &Lease{lease}, nil
}

// Close ends the lease. The agent keeps what it has cached.
func (l *Lease) Close() { l.lease.Close() }
