package open

import (
	"cmp"
	"context"
	"log/slog"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// WithSettings returns o with the fields that the settings determine.
func (p Opener) WithSettings(o image.Options) (_ image.Options, err error) {
	o.SpanSize, o.NoIndex = int64(p.Config.Index.SpanSize), !p.Config.Index.Use
	o.Trust = cmp.Or(p.IndexTrust(), o.Trust)
	o.Tool, o.Requests, o.Log = "muster "+p.Version, p.Config.Origin.Connections, slog.Default()
	// In an outage a lease alternates between the agent and the registry, and each change would restart their own limits.
	o.Patience = p.Config.Origin.Patience
	if o.Requests == 1 { // a miss must reach the client, which interrupts the prefetch for it
		o.Requests = 2
	}
	o.IndexLocation, err = p.searchedLocations()
	return o, err
}

// IndexTrust returns the rule for published indexes that follows from the settings.
func (p Opener) IndexTrust() image.IndexTrust {
	c := p.Config
	return image.TrustSettings{
		Self: agent.Trust(c.Index.Trust) == agent.TrustSelf, Attached: c.Index.TrustAttached, HasPolicy: c.Policy.Command != "",
	}.Trust()
}

// memberOptions configures a swarm in this process like a direct pull with o.
func (p Opener) memberOptions(l *launch.Launch, o image.Options) (agent.MemberOptions, error) {
	open, err := registries.ForMember(*p.Config, p.Version)
	repository := func(ref string, secret map[string]string) (origin.Repository, error) {
		repo, err := open(ref, secret)
		if err != nil {
			return nil, err
		}
		return p.PreferCached(repo), nil
	}
	var approve func(context.Context, origin.Image, uint32) error
	if o.OnResolved != nil { // its context ends with the start, but a member goes on resolving for later nodes
		approve = func(ctx context.Context, img origin.Image, _ uint32) error { return p.approver(ctx, l)(img) }
	}
	return agent.MemberOptions{
		Store: o.Store, Repository: repository, SpanSize: o.SpanSize, NoIndex: o.NoIndex, Tool: o.Tool,
		IndexLocation: o.IndexLocation, Approve: approve, TrustAttached: p.Config.Index.TrustAttached,
		Trust: agent.Trust(p.Config.Index.Trust), Patience: p.Config.Origin.Patience, ExitCode: p.ExitCode, Log: debugOnly(o.Log),
	}, err
}

// debugOnly returns log if it is at debug level. What a swarm has to say does not belong in a job's output.
func debugOnly(log *slog.Logger) *slog.Logger {
	if log.Enabled(context.Background(), slog.LevelDebug) {
		return log
	}
	return slog.New(slog.DiscardHandler)
}
