package plan

import (
	"context"
	"fmt"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
)

// survey finds an image's layers and their indexes.
func (f Options) survey(ctx context.Context, name string) (*image.Surveyed, error) {
	repo, err := f.Opener.Repository(name)
	if err != nil {
		return nil, err
	}
	archive, ok := estimate.ListArchive(ctx, repo.Reference(), f.Platform)
	if ok { // image.Survey would copy its layers into the cache, and index them.
		return &image.Surveyed{Image: archive, Tables: make([][]byte, len(archive.Layers))}, nil
	}
	st, err := f.Opener.Config.OpenStore()
	if err != nil {
		return nil, err
	}
	defer st.Close()
	o, err := f.Opener.WithSettings(image.Options{Repo: repo, Store: st, Platform: f.Platform})
	if err != nil {
		return nil, err
	}
	found, err := image.Survey(ctx, o)
	if err != nil {
		return nil, open.SuggestDirectory(name, fmt.Errorf("%s: %w", name, err))
	}
	if found.Profile == nil { // as in a job
		found.Profile = found.Hints
	}
	return found, nil
}
