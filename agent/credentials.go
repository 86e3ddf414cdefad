package agent

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/await"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
)

// saveSecret hands the job's credentials to the next agent. Even a complete image needs them to repair damage in the
// cache, but containerd's images stay mounted indefinitely, so theirs are kept only during the download.
func (j *job) saveSecret() {
	err := j.a.handover.save(j.ctx, j.id, func() map[string]string {
		q := j.request()
		if s := j.progress.State(); q.FromContainerd() && (s.Ready == control.Complete || s.Local) {
			return nil
		}
		return q.Secret
	})
	if err != nil {
		j.a.log.Warn("a restarted agent will lack a job's credentials", "job", j.id, "cause", err)
	}
}

// recoverSecret looks up the owner's credentials for an adopted job that was handed none, as by versions that saved
// only containerd's. Reads wait meanwhile, because the job has no plan yet.
func (j *job) recoverSecret(ctx context.Context) {
	q := j.request()
	if !j.adopted || len(q.Secret) > 0 || q.File() != "" || j.a.o.OwnerCredentials == nil {
		return
	}
	if q.Secret = j.a.o.OwnerCredentials(ctx, q.Job, q.Image, q.UID, q.GID); len(q.Secret) > 0 {
		j.renewSecret(q)
	}
}

// removeSecret is called when a job has all of its image's files. See saveSecret.
func (a *swarm) removeSecret(id string) {
	if j := a.job(id); j != nil && j.request().FromContainerd() {
		a.handover.remove(id)
	}
}

// renewSecret adds the credentials of a later request for the job, since its first ones may expire. Those remain as
// alternatives: a step with a wrong password must not cut off the others.
func (j *job) renewSecret(q resolve.Request) {
	if q.Announced {
		return
	}
	j.mu.Lock()
	secret := origin.Secrets(j.req.Secret).Renewed(q.Secret)
	if secretSize(secret) > maxSecret {
		secret = q.Secret
	}
	changed := !maps.Equal(secret, j.req.Secret)
	j.req.Secret = secret
	j.mu.Unlock()
	if changed && j.wantsMount() {
		j.saveSecret()
	}
}

// awaitRenewal waits until the job has other credentials than the refused ones, or a request needs the download's
// result. Repeating a refused password could lock the account.
func (j *job) awaitRenewal(ctx context.Context, refused map[string]string) {
	for maps.Equal(j.request().Secret, refused) && j.retriesDownload() && !j.session.Complete() {
		if await.Sleep(ctx, time.Second) != nil {
			return
		}
	}
}

func secretSize(secret map[string]string) (bytes int) {
	for host, s := range secret {
		bytes += len(host) + len(s)
	}
	return bytes
}

// accessToken gets a token with which this node can read the job's layers from nodes outside the job.
func (j *job) accessToken(ctx context.Context, outside peer.Host) []byte {
	img := j.loadedImage(ctx)
	if img == nil {
		return nil
	}
	return j.a.resolver.Authorize(ctx, j.request(), *img, outside)
}

// loadedImage returns the image, or nil. A job that has only just begun loads it first, which also tells the catalog.
func (j *job) loadedImage(ctx context.Context) *origin.Image {
	if j.image.Load() == nil {
		_, _ = j.loadImage(ctx) // the stage reports the error
	}
	return j.image.Load()
}

// secretsFor returns the credentials with which this node has staged or prestaged an image (name@digest).
func (a *swarm) secretsFor(ctx context.Context, ref origin.Reference) (list []map[string]string) {
	add := func(secret map[string]string) {
		if len(secret) > 0 && !slices.ContainsFunc(list, func(s map[string]string) bool { return maps.Equal(s, secret) }) {
			list = append(list, secret)
		}
	}
	for _, j := range a.allJobs() {
		if manifest, _ := j.resolved(); manifest == ref.Digest && resolve.Pins(ref.String(), j.request().Image) {
			j.loadedImage(ctx)
			add(j.request().Secret)
		}
	}
	prestaged, _ := a.prestaged.Get(ref.Name())
	add(prestaged)
	return list
}
