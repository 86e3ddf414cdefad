package control

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/muster-hpc/muster/internal/seam"
	"github.com/muster-hpc/muster/ztoc"
)

// A Lessor is an Agent that stages images for processes that mount them by themselves.
type Lessor interface {
	// Lease stages an image on this node without mounting it, and keeps it staged until ctx ends. The caller reads it with
	// Read. If Lease fails after it has sent the image, the caller may keep its data, unless it has sent Revoked.
	Lease(ctx context.Context, c Caller, q StageRequest, send func(LeaseEvent) error) error
}

// A LeaseEvent is the state of a leased image.
type LeaseEvent struct {
	Job     string `json:"job"` // for ReadRequest
	Total   int64  `json:"total"`
	Present int64  `json:"present"`
	// Image is sent once, when it can be mounted.
	Image *LeasedImage `json:"image,omitempty"`
	// Revoked says that an index has turned out to be wrong.
	Revoked bool `json:"revoked,omitempty"`
}

// A LeasedImage is what a mount needs besides the layers.
type LeasedImage struct {
	Resolved []byte `json:"resolved"` // see image.EncodeImage
	// Indexes names the packed index of each layer that has one. See ReadRequest.Index.
	Indexes map[ztoc.Digest]ztoc.BlobRef `json:"indexes"`
	Profile []byte                       `json:"profile,omitempty"`
	// IndexTrust is the image.IndexTrust that Indexes and Reuse satisfy.
	IndexTrust int `json:"indexTrust,omitempty"`
	// Reuse says which files are read from other layers, whose indexes are in Indexes too. Its encoding is internal.
	Reuse []byte `json:"reuse,omitempty"`
	// Offline is as in image.Image. Of a job's nodes, only the one that has resolved the image reports it.
	Offline bool `json:"offline,omitempty"`
	// Fallback is as in HostState.
	Fallback string `json:"fallback,omitempty"`
	// UseOwnCopy says that the image is StageRequest.OwnCopy, and that the agent is still downloading it. The caller opens its own copy.
	UseOwnCopy bool `json:"useOwnCopy,omitempty"`
	// Store is the directory of the agent's cache. Older agents leave it empty.
	Store string `json:"store,omitempty"`
}

// leaseKeepalive ends the lease of an agent that has stopped responding. gRPC allows no shorter interval.
var leaseKeepalive = keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second}

// HoldLease leases an image from the agent on socket, and passes on its events until ctx or the lease ends. The error is
// ErrNoAgent if the agent has stopped.
func HoldLease(ctx context.Context, socket string, q StageRequest, each func(LeaseEvent)) error {
	c, err := dial(socket, grpc.WithKeepaliveParams(leaseKeepalive))
	if err != nil {
		return err
	}
	defer c.Close()
	seam.Set(c, seam.SocketsIn(ctx))
	return listen(ctx, c, "Lease", q, func(e LeaseEvent) error {
		each(e)
		return nil
	})
}

func serveLease(s *Server, ctx context.Context, c Caller, q StageRequest, send func(LeaseEvent) error) error {
	lessor, ok := s.Agent.(Lessor)
	if !ok {
		return Errorf(CodeOther, "this agent does not lease images")
	}
	if q.Condition.CachedOnly && len(q.Hosts) > 1 {
		return Errorf(CodeUsage, "a lease's condition requires a single node")
	}
	return lessor.Lease(ctx, c, q, send)
}
