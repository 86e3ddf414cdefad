package open

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
)

// IndexLocation opens index.location with the user's credentials. It returns nil if the setting is empty.
func (p Opener) IndexLocation() (origin.IndexLocation, error) {
	return registries.IndexLocation(p.Config, p.Version, origin.Docker())
}

// UserIndexes returns the user's index directories that Open reads. The directories might not exist.
func (p Opener) UserIndexes() (dirs []userindex.Dir) {
	for _, c := range p.caches() {
		dirs = append(dirs, userindex.Dir(c.Indexes()))
	}
	if home := userindex.Home(); home != "" {
		dirs = append(dirs, home)
	}
	return dirs
}

// ownLocations returns the directories of UserIndexes as read-only locations.
func (p Opener) ownLocations() (all []origin.IndexLocation) {
	for _, dir := range p.UserIndexes() {
		all = append(all, dir)
	}
	return all
}

// The searched type is the value for image.Options.IndexLocation. It wraps the site's index.location, and adds a Locations method so that
// lookups search the user's index directories first.
type searched struct {
	origin.IndexLocation
	all func() []origin.IndexLocation
}

// Locations lists the places in which indexes are searched.
func (s searched) Locations() []origin.IndexLocation { return s.all() }

// searchedLocations returns the places in which to search for indexes. The user's directories are not looked up until they are
// needed, because most starts find their indexes in the node's cache.
func (p Opener) searchedLocations() (searched, error) {
	site, err := p.IndexLocation()
	return searched{site, sync.OnceValue(func() []origin.IndexLocation {
		all := p.ownLocations()
		if site != nil {
			all = append(all, site)
		}
		return all
	})}, err
}

// destinations returns the places to which the indexes and the startup profile of an image are published: one of the user's
// own directories, and index.location.
func (p Opener) destinations(img origin.Image, site origin.IndexLocation) (all []lifecycle.Destination) {
	// Publish nothing for an image whose layers are all small. Such an image is always downloaded whole, without an index lookup.
	isLarge := func(l origin.Descriptor) bool { return l.Size >= image.WholeBelow }
	if !p.Config.Index.Use || img.Ref.IsFile() || !slices.ContainsFunc(img.Layers, isLarge) {
		return nil
	}
	own := userindex.Home()
	if p.Apptainer != "" {
		own = userindex.Dir(p.Apptainer.Indexes())
	}
	if own != "" && !p.Discard {
		all = append(all, lifecycle.Destination{Name: string(own), Location: own.For(img), IsDirectory: true, IsOwn: true})
	}
	if name := p.Config.Index.Location; name != "" {
		all = append(all, lifecycle.Destination{Name: name, Location: site, IsDirectory: filepath.IsAbs(name), Sources: p.ownLocations()})
	}
	return all
}

// SiteIndex returns the image's index in index.location, or nil if there is none.
func (p Opener) SiteIndex(ctx context.Context, img origin.Image) (*image.ListedIndex, error) {
	site, err := p.IndexLocation()
	if site == nil || err != nil {
		return nil, err
	}
	return listLocation(ctx, p.Config.Index.Location, site, img)
}

// OwnIndex searches the user's index directories in order. It returns the first index of the image that it finds, or nil.
func (p Opener) OwnIndex(ctx context.Context, img origin.Image) *image.ListedIndex {
	ctx, cancel := origin.Optional(ctx)
	defer cancel()
	for _, dir := range p.UserIndexes() {
		if listed, _ := listLocation(ctx, string(dir), dir, img); listed != nil {
			return listed
		}
	}
	return nil
}

// LocatedIndex looks for an image's index in index.location, and then in the user's index directories. It returns nil if neither has an
// index. It does not look for indexes attached to the image in the registry. Like Open, it skips a location that responds too slowly.
func (p Opener) LocatedIndex(ctx context.Context, img origin.Image) *image.ListedIndex {
	if !p.Config.Index.Use || p.IndexTrust() == image.TrustBuilt {
		return nil
	}
	asking, cancel := origin.Optional(ctx)
	defer cancel()
	// Ask index.location first, because an index there serves every user.
	listed, err := p.SiteIndex(asking, img)
	if err != nil {
		slog.Info("cannot read index.location", "image", img.Ref, "cause", err)
	}
	if listed != nil {
		return listed
	}
	return p.OwnIndex(ctx, img)
}

// StartsLazily reports whether every large layer of an image has an index, either attached to the image or found by LocatedIndex,
// that a mount may use.
func (p Opener) StartsLazily(ctx context.Context, name, platform string) bool {
	repo, err := p.Repository(name)
	if err != nil || !p.Config.Index.Use {
		return false
	}
	img, err := repo.Resolve(ctx, platform)
	if err != nil {
		return false
	}
	found, _, _ := image.ListAttached(ctx, repo, img)
	if located := p.LocatedIndex(ctx, img); located != nil {
		found = append(found, *located)
	}
	return len(found) > 0 && !slices.ContainsFunc(img.Layers, func(l origin.Descriptor) bool {
		covers := func(x image.ListedIndex) bool { return x.Covers[l.Digest] > 0 && p.IndexTrust().For(img.Ref).Allows(x) }
		return l.Size >= image.WholeBelow && !slices.ContainsFunc(found, covers)
	})
}

func listLocation(ctx context.Context, name string, location origin.IndexLocation, img origin.Image) (*image.ListedIndex, error) {
	if img.Ref.IsFile() {
		return nil, nil
	}
	listed, err := image.ListLocation(ctx, location, img)
	if errors.Is(err, origin.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	listed.Location = name
	return &listed, nil
}
