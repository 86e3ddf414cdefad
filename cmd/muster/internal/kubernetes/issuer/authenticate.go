package issuer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/peer"
)

// authenticate returns the node of the pod that a service account token is bound to.
func (i *Issuer) authenticate(ctx context.Context, token string) (node string, err error) {
	if token == "" {
		return "", fmt.Errorf("%w: a service account token is required", peer.ErrDenied)
	}
	var review api.TokenReview
	review.Spec.Token, review.Spec.Audiences = token, []string{Audience}
	if err := i.API.Create(ctx, api.TokenReviews, review, &review); err != nil {
		return "", err
	}
	status := review.Status
	name, uid := status.User.Extra["authentication.kubernetes.io/pod-name"], status.User.Extra["authentication.kubernetes.io/pod-uid"]
	switch account := "system:serviceaccount:" + i.API.Namespace + ":" + nodeAccount; {
	case !status.Authenticated:
		return "", fmt.Errorf("%w: %s", peer.ErrDenied, cmp.Or(status.Error, "invalid token"))
	case !slices.Contains(status.Audiences, Audience):
		return "", fmt.Errorf("%w: the token's audience is not %s", peer.ErrDenied, Audience)
	case status.User.Username != account:
		return "", fmt.Errorf("%w: the token belongs to %s, not to %s", peer.ErrDenied, status.User.Username, account)
	case len(name) != 1 || len(uid) != 1:
		return "", fmt.Errorf("%w: the token is not bound to a pod", peer.ErrDenied)
	}
	// Tokens name their node only since Kubernetes 1.30.
	var pod api.Pod
	if err := i.API.Get(ctx, i.API.Path("pods/"+url.PathEscape(name[0])), &pod); err != nil && !errors.Is(err, api.ErrNotFound) {
		return "", err
	}
	if pod.UID != uid[0] || pod.Spec.NodeName == "" {
		return "", fmt.Errorf("%w: the token's pod %s is not on any node", peer.ErrDenied, name[0])
	}
	return pod.Spec.NodeName, nil
}
