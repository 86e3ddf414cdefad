package jobmount

import (
	"context"
)

// needsSecret reports whether the next agent needs the job's credentials. Even a complete image needs them to repair
// damage in the cache, but containerd's images stay mounted indefinitely, so theirs are kept only during the download.
func (m *Mount) needsSecret() bool {
	return !m.job.Request().FromContainerd() || !hasAllFiles(m.job.Progress.State())
}

// SyncCredentials implements swarm.Consumer.
func (m *Mount) SyncCredentials() {
	if !m.needsSecret() {
		m.table.handover.remove(m.job.ID)
	} else if m.wanted() || m.job.Progress.State().Mount != "" {
		m.saveSecret()
	}
}

// saveSecret hands the job's credentials to the next agent.
func (m *Mount) saveSecret() {
	err := m.table.handover.save(m.job.Context(), m.job.ID, func() map[string]string {
		if !m.needsSecret() {
			return nil
		}
		return m.job.Request().Secret
	})
	if err != nil {
		m.table.Log.Warn("a restarted agent will lack a job's credentials", "job", m.job.ID, "cause", err)
	}
}

// recoverSecret looks up the owner's credentials for an adopted job that was handed none, as by versions that saved
// only containerd's. Reads wait meanwhile, because the job has no plan yet.
func (m *Mount) recoverSecret(ctx context.Context) {
	q := m.job.Request()
	if !m.adopted || len(q.Secret) > 0 || q.File() != "" || m.table.credentials == nil {
		return
	}
	q.Secret = m.table.credentials(ctx, q.Job, q.Image, q.UID, q.GID)
	if len(q.Secret) > 0 {
		m.job.RenewSecret(q)
	}
}
