package issuer

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
)

// removeTaints releases the nodes whose pod is ready, and those that have waited long enough. The timeout counts from
// the node's registration, so it also covers a node whose pod never starts.
func (i *Issuer) removeTaints(ctx context.Context) error {
	pods, _ := i.pods.Objects()
	ready := map[string]bool{}
	for _, p := range pods {
		ready[p.Spec.NodeName] = ready[p.Spec.NodeName] || p.Ready()
	}
	nodes, _ := i.nodes.Objects()
	var errs []error
	for _, n := range nodes {
		waited := time.Since(n.CreationTimestamp).Round(time.Second)
		others := slices.DeleteFunc(slices.Clone(n.Spec.Taints), func(t api.Taint) bool { return t["key"] == i.Taint })
		if len(others) == len(n.Spec.Taints) || !ready[n.Name] && waited < i.TaintTimeout {
			continue
		}
		switch err := i.API.Patch(ctx, "/api/v1/nodes/"+n.Name, n.Metadata, "spec", map[string]any{"taints": others}); {
		case errors.Is(err, api.ErrConflict), errors.Is(err, api.ErrNotFound): // the watch delivers the change
		case err != nil:
			errs = append(errs, err)
		case ready[n.Name]:
			slog.Info("removed the startup taint", "node", n.Name, "after", waited.String())
		default:
			slog.Warn("removed the startup taint although muster is not ready there", "node", n.Name, "after", waited.String())
		}
	}
	return errors.Join(errs...)
}
