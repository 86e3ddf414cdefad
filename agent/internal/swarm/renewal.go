package swarm

import (
	"context"
	"errors"
	"maps"
	"time"

	"github.com/muster-hpc/muster/agent/internal/memo"
	"github.com/muster-hpc/muster/agent/origin"
)

// renewalTTL is how long the outcome of a renewal answers further refusals. A credential provider runs no more often.
const renewalTTL = 10 * time.Second

// A renewal replaces the refused credentials of containerd's images and of prestaging, which have no user to send new ones.
type renewal struct {
	job      *Job
	attempts memo.Flight[struct{}, bool]
	refused  map[string]string // used only within attempts
}

// renew reports whether a request that the registry has refused is worth repeating.
func (r *renewal) renew() bool {
	j := r.job
	if j.swarm.FreshSecret == nil || !j.traits().renewsCredentials {
		return false
	}
	retry, _ := r.attempts.Do(j.ctx, struct{}{}, func() (bool, time.Duration, error) { return r.attempt(), renewalTTL, nil })
	return retry
}

// attempt tests fresh credentials before the job gets them, and never repeats refused ones, which could lock the account.
func (r *renewal) attempt() (retry bool) {
	j, sw := r.job, r.job.swarm
	ctx, cancel := context.WithTimeout(j.ctx, time.Minute)
	defer cancel()
	q := j.Request()
	secret, err := sw.FreshSecret(ctx, q)
	if err != nil {
		sw.Log.Warn("cannot get the node's credentials", "image", q.Image, "cause", err)
	}
	if len(secret) == 0 || maps.Equal(secret, r.refused) {
		return err != nil // the provider may recover while the request is retried
	}
	spec := j.Session.Plan.Spec
	repo, err := sw.o.Repository(spec.Image, secret)
	if err != nil {
		return false
	}
	if _, err := repo.Digest(ctx, string(spec.Manifest)); errors.Is(err, origin.ErrUnauthorized) {
		r.refused = secret
		return false
	}
	if !maps.Equal(secret, j.Request().Secret) {
		sw.Log.Info("renewed an image's credentials", "job", j.ID, "image", q.Image)
		j.ReplaceSecret(secret)
	}
	return true
}
