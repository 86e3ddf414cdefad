package control

import (
	"context"
	"time"
)

// An OwnWaitRequest reports a wait that has just ended, of a job's command that goes on without an image from the agent.
type OwnWaitRequest struct {
	// Stage names the job, the image and the step's nodes. Its Waited is the command's lookup of the tag.
	Stage StageRequest `json:"stage"`
	// OtherTask is how long the command then waited for another task's download.
	OtherTask time.Duration `json:"otherTask,omitempty"`
	// Copy follows that; see PartCopy.
	Copy time.Duration `json:"copy,omitempty"`
	// Offline is as in HostState. Unreachable is the error of a lookup after which no image has started.
	Offline     bool   `json:"offline,omitempty"`
	Unreachable string `json:"unreachable,omitempty"`
}

// OwnWait has the agent keep a record of a wait. It fails with agents up to release 0.3.0.
func (c *Client) OwnWait(ctx context.Context, q OwnWaitRequest) error {
	_, err := ask[struct{}](ctx, c, "OwnWait", q)
	return err
}

func serveOwnWait(s *Server, ctx context.Context, c Caller, q OwnWaitRequest) (struct{}, error) {
	recorder, ok := s.Agent.(interface {
		OwnWait(context.Context, Caller, OwnWaitRequest) error
	})
	if !ok {
		return struct{}{}, Errorf(CodeUnsupported, "this agent does not record a command's own waits")
	}
	return struct{}{}, recorder.OwnWait(ctx, c, q)
}
