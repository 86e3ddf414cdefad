package open

import (
	"context"
	"log/slog"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/outage"
)

// oneOutageWarning drops outage.Warning if another node of the step has logged it.
type oneOutageWarning struct {
	slog.Handler
	job, subject string
}

func (h oneOutageWarning) Handle(ctx context.Context, r slog.Record) error {
	isNew := true
	if r.Message == outage.Warning && r.Level == slog.LevelWarn {
		isNew = jobswarm.ClaimNotice(launch.Launch{Job: h.job}, h.subject)
	}
	if !isNew {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}
