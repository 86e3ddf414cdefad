package wrapper

import (
	"context"
	"io"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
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
}

// A server provides a view to the wrappers of one launch on a node.
type server struct {
	view
	opener   open.Opener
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
	request := container.Request{Image: s.Source.URI, Open: func(ctx context.Context) (*image.Image, io.Closer, error) {
		return s.openImage(ctx, p, notes)
	}}
	err := container.ServeView(request, s.Name, func(img *image.Image) {
		if err := s.convert(ctx, img); err != nil {
			slog.Warn("cannot add the image to Apptainer's cache", "image", s.Source.URI, "cause", err)
		}
	})
	if s.lock != nil {
		s.lock.Release()
	}
	if s.Discard || s.Source.Entry.Find() != "" {
		dropLayers(opener.Config, s.manifest)
	}
	return err
}

func (s *server) openImage(ctx context.Context, p tree.Presentation, notes io.Writer) (*image.Image, io.Closer, error) {
	uri := s.Source.URI
	o := image.Options{
		Apptainer: isDocker(uri), AnyCommand: true, Presentation: p, Progress: new(image.Progress),
		RequireRoom: isRemote(uri) && !s.opener.UsesAgent(), // or the job would need the registry to its end
	}
	defer render.Opening(notes, uri, o.Progress.Snapshot)()
	known := hasImage(s.opener.Config, uri)
	img, err := s.opener.Open(ctx, new(launch.Current()), uri, o)
	if err != nil {
		return nil, nil, err
	}
	s.manifest = img.Resolved.Digest
	if !known {
		markLayers(s.opener.Config, s.manifest)
	}
	if s.Source.hasEntry() && s.Source.matches(img.Resolved) {
		s.lock, _ = s.Source.Entry.TryLock() // before the container starts, so that the script's next command waits for it
	}
	return img.Image, img, nil
}

// convert fetches the rest of the image from where the mount does, which may be the agent or other nodes.
func (s *server) convert(ctx context.Context, img *image.Image) error {
	if s.lock == nil {
		return nil
	}
	defer s.lock.Release()
	file := filepath.Join(s.lock.Dir, "image.sif")
	if err := s.writeSIF(ctx, img, file); err != nil {
		return err
	}
	return s.lock.Commit(file)
}

func (s *server) writeSIF(ctx context.Context, img *image.Image, file string) error {
	if !isDocker(s.Source.URI) {
		return writeLayer(ctx, img, 0, file, s.lock.Dir)
	}
	if err := cacheBlobs(ctx, img, s.Source.Entry.Cache, s.lock.Dir); err != nil {
		return err
	}
	return conversion{Source: s.Source, Output: file}.run(ctx, os.Stderr)
}
