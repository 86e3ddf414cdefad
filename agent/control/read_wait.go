package control

import (
	"context"
	"time"
)

// Waits records how long a node waited for data after it became ready. Overlapping waits count once.
type Waits struct {
	// Reads is how long programs waited for data that the node did not have.
	Reads time.Duration `json:"reads"`
	// Origin is how long the node waited for the image's origin, including the time during which the origin was unavailable. Waits of the
	// background download count too.
	Origin time.Duration `json:"origin"`
	// Following is how long the node waited for data that an earlier job or step was still downloading.
	Following time.Duration `json:"following,omitempty"`
	// Work is like Record.Work, but continues after the node became ready. It has only the figures of the network, and the time
	// of the writes during which reads waited. Once reads have waited for a second, pauses at other times are left out. So are such waits
	// for peers, if peers have hardly delayed the reads.
	Work Work `json:"work,omitzero"`
	// Until is when the last read stopped waiting, after Record.Began. Only jobs without agents record it.
	Until time.Duration `json:"until,omitempty"`
}

// A ReadWaitRequest adds to Waits.Reads in the record of a stage.
type ReadWaitRequest struct {
	Job   string        `json:"job"` // the stage's ID
	Added time.Duration `json:"added"`
	// Mounting is how long the caller has just taken to open a leased image. It adds to the record's StartWait.
	Mounting time.Duration `json:"mounting,omitempty"`
	// Periods, if any, replace Added. They include those of requests that were not answered; time that is reported twice counts once.
	// The pointer keeps the request comparable.
	Periods *[]WaitPeriod `json:"periods,omitempty"`
}

// A WaitPeriod is a time in which reads have waited.
type WaitPeriod struct {
	End    time.Time     `json:"end"`
	Length time.Duration `json:"length"`
}

// ReadWait tells the agent how much more time a mount's reads have spent waiting for data.
func (c *Client) ReadWait(ctx context.Context, q ReadWaitRequest) error {
	_, err := ask[struct{}](ctx, c, "ReadWait", q)
	return err
}

// A waitRecorder is an Agent that records waits. The method is optional so that earlier implementations of Agent still compile.
type waitRecorder interface {
	ReadWait(context.Context, Caller, ReadWaitRequest) error
}

func serveReadWait(s *Server, ctx context.Context, c Caller, q ReadWaitRequest) (struct{}, error) {
	if recorder, ok := s.Agent.(waitRecorder); ok {
		return struct{}{}, recorder.ReadWait(ctx, c, q)
	}
	return struct{}{}, nil
}
