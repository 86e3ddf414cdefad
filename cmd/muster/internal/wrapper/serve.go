package wrapper

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/internal/errtext"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

// ServeCommand is the muster command that leads to Serve.
const ServeCommand = "serve-view"

// A view is the first argument of ServeCommand. The second is the wrapper's launch.Waited.
type view struct {
	Source   source
	Alias    string // the path by which Apptainer accesses the mount; see apptainer.NewAlias
	Progress bool
	Silent   bool // print no warnings
	Trust    image.IndexTrust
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
	launch   launch.Launch
	export   *export      // nil until the image is being opened
	resolved origin.Image // zero until the image is open
	owned    store.Image  // its record in muster's cache, if only the wrapper has put it there
	task     taskStderr   // of the wrapper that has started the server
}

// Serve mounts the image that a wrapper has asked for, and meanwhile exports the image to Apptainer's cache. Canceling
// ctx stops the export but not the mount. Progress messages are written to notes.
func Serve(ctx context.Context, opener open.Opener, args []string, p tree.Presentation, notes io.Writer) error {
	s := &server{launch: launch.Current()}
	err := errors.Join(decode(args[0], &s.view), decode(args[1], &s.launch.Waited))
	credhelper.Inherit(s.launch.Helper)
	if err != nil {
		return err
	}
	s.task = stderrOf(os.Getppid())
	defer s.task.Close()
	if !s.Silent {
		opener.Notify = open.PrintTo(notes)
	}
	if !s.Progress {
		notes = io.Discard
	}
	s.opener = s.Source.withCache(opener)
	s.opener.StagedOnly, s.opener.Wanted = s.StagedOnly, s.Source.Digest
	var storeErr error
	s.store, storeErr = opener.Config.OpenStore()
	request := container.Request{Image: s.Source.URI, Open: func(opening context.Context) (*lifecycle.Image, error) {
		if storeErr != nil {
			return nil, storeErr
		}
		s.export = newExport(ctx, s.Source, s.store, s.launch)
		s.export.converts = opener.Config.Apptainer.Convert && isDocker(s.Source.URI)
		img, err := s.openImage(opening, p, notes)
		if err != nil {
			s.export.end(err)
			return nil, err
		}
		s.export.opened(img.Image)
		img.Export, img.IsCopy = s.export, s.isCopy
		return img, nil
	}}
	if s.FileVersion != "" {
		if file, err := apptainer.OpenPlainSIF(s.Source.URI); err == nil { // otherwise opening the image fails too
			defer file.Close()
			request.Fallback = file
			request.OnFallback = func(cause error) { lifecycle.WaitBriefly(func() { s.tellLate(s.whyUnshared(cause)) }) }
		}
	}
	err = container.ServeView(request, s.Alias)
	if storeErr != nil {
		return err
	}
	defer s.store.Close()
	if s.export != nil {
		s.export.end(nil)
	}
	if s.resolved.Digest != "" && !s.keepsLayers() {
		restoreRecord(s.store, s.owned)
		dropLayers(s.store, s.resolved.Digest.Hex())
	}
	return err
}

// tellLate tells the job of a fallback after the container has started.
func (s *server) tellLate(sentence string) {
	var notify func(string)
	if !s.Silent && s.task.path != nil { // otherwise another node may be able to print the sentence
		notify = open.PrintTo(s.task)
	}
	tellFallback(notify, s.Source.URI, sentence)
}

// whyUnshared says that the mount of a SIF has begun to read the file directly.
func (v view) whyUnshared(cause error) string {
	why := "sharing has failed (" + errtext.Cause(cause.Error()) + "); MUSTER_LOG_LEVEL=debug shows more"
	// Do not read the new file: some FUSE file systems would serve its pages as those of the open one.
	var now string
	if version, err := hostpath.VersionOf(v.Source.URI); err == nil {
		now = version.OnThisNode()
	}
	if now != v.FileVersion || errors.Is(cause, origin.ErrFileChanged) {
		why = "the file was replaced or modified after the start; give a new version a name of its own while jobs are running"
	}
	return "each node reads the rest of " + v.Source.URI + " by itself, because " + why
}

// isCopy reports whether only the wrapper has put the layers into muster's cache, and later jobs will not read them there.
func (s *server) isCopy() bool {
	isMarked := s.store.Has(store.KindRef, ownedKey(s.resolved.Digest.Hex()))
	if !isMarked || !s.Source.hasEntry() {
		return isMarked && s.Source.Discard
	}
	return s.Source.Entry.Find() != "" || s.opener.IsInApptainersCache(s.resolved)
}

// keepsLayers reports whether the mount's layers should stay in muster's cache for the node's next job.
func (s *server) keepsLayers() bool {
	entry := s.Source.Entry
	if !s.Source.hasEntry() {
		return !s.Source.Discard
	}
	wasCleaned := s.export != nil && s.export.lock != nil && !entry.HasRecord()
	return !wasCleaned && entry.Find() == "" && !s.opener.IsInApptainersCache(s.resolved)
}

func (s *server) openImage(ctx context.Context, p tree.Presentation, notes io.Writer) (*lifecycle.Image, error) {
	uri := s.Source.URI
	known := hasImage(s.store, uri)
	if !s.opener.UsesAgent() && s.export.contended {
		s.shareDownload(ctx, notes)
	}
	s.Source.restore(s.store)
	o := image.Options{
		Apptainer: isDocker(uri), AnyCommand: true, Presentation: p, Progress: new(image.Progress), OnFetch: s.export.arrived.signal,
		Trust:       s.Trust,
		RequireRoom: isRemote(uri) && !s.opener.UsesAgent(), // or the job would need the registry to its end
	}
	defer render.Opening(notes, uri, o.Progress.Snapshot)()
	img, err := s.opener.Open(ctx, &s.launch, uri, o)
	if err != nil {
		return nil, err
	}
	if !s.isWanted(img.Image) {
		return nil, errors.Join(errors.New("the image is not the version that was asked for"), img.Close())
	}
	if sentence := s.outageWarning(img.Image, s.StagedOnly && s.opener.NeedsOtherTasks(img)); sentence != "" {
		tellOnce(s.opener.Notify, sentence)
	}
	s.resolved = img.Resolved
	if !known {
		markLayers(s.store, s.resolved.Digest.Hex())
	}
	s.owned = ownedRecord(s.store, s.resolved.Digest.Hex())
	if s.Source.hasEntry() {
		dropLeftovers(s.store, s.Source.Entry.Cache, s.resolved.Digest.Hex())
	}
	return img, nil
}

// outageWarning returns a sentence if the image has been opened without this node reaching the registry, and otherwise "".
func (v view) outageWarning(img *image.Image, needsOtherTasks bool) string {
	switch {
	case v.Silent || v.FileVersion != "":
	case img.Offline:
		return cachedVersionWarning(v.Source.URI, string(img.Resolved.Digest))
	case needsOtherTasks:
		return "this node cannot reach the registry of " + v.Source.URI + ", so it depends on other nodes for the image; " +
			"unless the registry is down, ask the administrator for a route, or for agents with cluster.seeds"
	}
	return ""
}

// shareDownload avoids a second download when another job holds the entry's lock. It waits until that job has opened the image. Opening
// downloads the whole image unless there is an index. If layers are still missing afterwards, shareDownload sets up a follower.
func (s *server) shareDownload(ctx context.Context, notes io.Writer) {
	if s.export.isOpeningElsewhere() {
		fmt.Fprintf(notes, "muster: waiting for another task to open %s\n", s.Source.URI)
		began := time.Now()
		endWatch := s.opener.WatchWait(s.Source.URI, s.launch.Waited, control.PartOtherTask)
		s.export.awaitOpened(ctx)
		endWatch()
		s.launch.OtherTask += time.Since(began)
	}
	r, err := s.Source.Entry.Record()
	if err == nil && s.export.contended && !s.opener.IsInApptainersCache(r.Image) {
		s.export.follower = newFollower(s.Source.Entry.Cache, r.Image.Size(), len(s.launch.Nodes), func() {
			s.tellLate("tasks may download parts of " + s.Source.URI + " again, because they need them before its first download " +
				"has got there; pull it before you submit the job")
		})
		s.opener.Follower = s.export.follower
	}
}

// isWanted reports whether an image is what the wrapper has found. A file may have been replaced since, or a tag moved.
func (v view) isWanted(img *image.Image) bool {
	if v.FileVersion != "" {
		now, _ := versionOf(v.Source.URI)
		return now == v.FileVersion
	}
	return v.Source.Digest == "" || v.Source.matches(img.Resolved)
}
