package wrapper

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// ServeCommand is the muster command that leads to Serve.
const ServeCommand = "serve-view"

// A view is the argument of ServeCommand.
type view struct {
	Source   source
	Name     string // of the mount point, which the container sees
	Discard  bool   // the user wants no copy of the image to stay
	Progress bool
	// StagedOnly says that a mount is of use only if other nodes or the agent share the image.
	StagedOnly bool
	// FileVersion is that of a SIF. Equal views share a mount, so this gives a replaced file a new one.
	FileVersion string
}

// A server provides a view to the wrappers of one launch on a node.
type server struct {
	view
	opener   open.Opener
	store    *store.Store
	manifest ztoc.Digest     // once the image is open
	lock     *apptainer.Lock // nil unless this process is to convert the image
}

// Serve mounts the image that a wrapper has asked for, and converts it into the real program's cache meanwhile. The end of
// ctx stops only the conversion. Progress goes to notes.
func Serve(ctx context.Context, opener open.Opener, argument string, p tree.Presentation, notes io.Writer) error {
	s := &server{opener: opener}
	if err := decode(argument, &s.view); err != nil {
		return err
	}
	if !s.Progress {
		notes = io.Discard
	}
	s.opener.Blobs = s.Source.Entry.Cache.Blobs()
	s.opener.StagedOnly = s.StagedOnly
	var storeErr error
	s.store, storeErr = opener.Config.OpenStore()
	request := container.Request{Image: s.Source.URI, Open: func(opening context.Context) (*lifecycle.Image, error) {
		if storeErr != nil {
			return nil, storeErr
		}
		img, err := s.openImage(opening, p, notes)
		if err != nil {
			return nil, err
		}
		s.prepareConversion(ctx, img.Image)
		img.Export = func() {
			if err := s.convert(img.Image); err != nil {
				slog.Warn("cannot add the image to Apptainer's cache", "image", s.Source.URI, "cause", err)
			}
		}
		return img, nil
	}}
	if s.FileVersion != "" {
		if file, err := apptainer.OpenPlainSIF(s.Source.URI); err == nil { // otherwise opening the image fails too
			defer file.Close()
			request.Fallback = file
		}
	}
	err := container.ServeView(request, s.Name)
	if storeErr != nil {
		return err
	}
	defer s.store.Close()
	if s.lock != nil {
		s.lock.Release()
	}
	if s.Discard || s.lock != nil || s.Source.Entry.Find() != "" { // after a failed conversion, the next job does not mount
		dropLayers(s.store, s.manifest)
	}
	return err
}

func (s *server) openImage(ctx context.Context, p tree.Presentation, notes io.Writer) (*lifecycle.Image, error) {
	uri := s.Source.URI
	o := image.Options{
		Apptainer: isDocker(uri), AnyCommand: true, Presentation: p, Progress: new(image.Progress),
		RequireRoom: isRemote(uri) && !s.opener.UsesAgent(), // or the job would need the registry to its end
	}
	defer render.Opening(notes, uri, o.Progress.Snapshot)()
	known := hasImage(s.store, uri)
	img, err := s.opener.Open(ctx, new(launch.Current()), uri, o)
	if err != nil {
		return nil, err
	}
	if !s.isWanted(img.Image) {
		return nil, errors.Join(errors.New("the image is not the version that was asked for"), img.Close())
	}
	s.manifest = img.Resolved.Digest
	if !known {
		markLayers(s.store, s.manifest)
	}
	return img, nil
}

// isWanted reports whether an image is what the wrapper has found. A file may have been replaced since, and during an
// outage muster's cache may give an older version of a tag.
func (v view) isWanted(img *image.Image) bool {
	if v.FileVersion != "" {
		now, _ := versionOf(v.Source.URI)
		return now == v.FileVersion
	}
	return v.Source.Digest == "" || v.Source.matches(img.Resolved)
}

// prepareConversion runs before the container starts, so that the script's next command finds the lock and the files.
func (s *server) prepareConversion(ctx context.Context, img *image.Image) {
	if !s.Source.hasEntry() {
		return
	}
	lock, err := s.Source.Entry.TryLock(ctx)
	if err != nil {
		return
	}
	d := draft(lock.Dir)
	err = os.WriteFile(d.sif(), nil, sifMode)
	if err == nil && isDocker(s.Source.URI) {
		err = d.createBlobs(ctx, img, s.Source.Entry.Cache)
	}
	if err != nil {
		lock.Release()
		return
	}
	s.lock = lock
}

// convert fetches the rest of the image from where the mount does, which may be the agent or other nodes.
func (s *server) convert(img *image.Image) error {
	if s.lock == nil {
		return nil
	}
	defer s.lock.Release()
	d := draft(s.lock.Dir)
	if err := s.writeDraft(s.lock.Context(), img, d); err != nil {
		return err
	}
	return s.lock.Commit(d.sif())
}

func (s *server) writeDraft(ctx context.Context, img *image.Image, d draft) error {
	if !isDocker(s.Source.URI) {
		return fillFile(d.sif(), func(f *os.File) error { return img.CopyLayer(ctx, f, 0) })
	}
	if err := d.writeBlobs(ctx, img); err != nil {
		return err
	}
	defer d.commitBlobs(ctx, img, s.Source.Entry.Cache)
	return conversion{Source: s.Source, Output: d.sif(), Background: true}.run(ctx, os.Stderr)
}
