package agent

import (
	"context"

	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
)

// freshSecret returns the node's own credentials for a request and, for containerd, those of its latest pull from the
// same repository. It may return the latter together with an error.
func (a *Agent) freshSecret(ctx context.Context, q resolve.Request) (secret map[string]string, err error) {
	if a.o.NodeCredentials != nil {
		secret, err = a.o.NodeCredentials(ctx, q.Image)
	}
	if q.FromContainerd() {
		secret = origin.Secrets(a.mirror.Secrets.Latest(q.Image)).Renewed(secret)
	}
	return a.withFileSecret(q.Image, secret), err
}

// withFileSecret adds the credentials in the node's private files to a secret of containerd or of prestaging.
func (a *Agent) withFileSecret(image string, secret map[string]string) map[string]string {
	if a.o.FileSecret == nil {
		return secret
	}
	return origin.Secrets(secret).Renewed(a.o.FileSecret(image))
}
