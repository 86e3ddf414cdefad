package wrapper

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/cmd/muster/internal/scratch"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// ConvertCommand is the muster command that leads to Convert.
const ConvertCommand = "convert-sif"

// sifMode is the mode of a SIF that the real program builds, before the umask. "pull" copies that with pulledMode.
const sifMode, pulledMode = 0o755, 0o777

// backgroundLimits leave a job its cores and its memory.
var backgroundLimits = apptainer.Limits{Cores: 2, Memory: 128 << 20}

var (
	errLockLost        = errors.New("the conversion has lost its lock")
	errNoRoomForLayers = errors.New("the temporary directory is too small for the layers")
)

// A conversion is the argument of ConvertCommand. It has a process of its own, so that no failure, not even a lack of
// memory, keeps the real program from running or ends a mount.
type conversion struct {
	Source source
	Output string // an empty file, which is deleted after a failure
	// Background is true if a container runs during the conversion. The layers are then already in Apptainer's cache.
	Background bool
	Warns      bool   // the user sees the sentences about fallbacks, which go to standard output
	Scratch    string // temporary directory, deleted afterwards; holds the layers unless Background is set
	Waited     launch.Waited
}

// encode makes the argument of a helper. JSON would alter paths that are not UTF-8.
func encode(argument any) string {
	var b bytes.Buffer
	_ = gob.NewEncoder(&b).Encode(argument) // only strings and numbers
	return base64.StdEncoding.EncodeToString(b.Bytes())
}

func decode(text string, argument any) error {
	return gob.NewDecoder(base64.NewDecoder(base64.StdEncoding, strings.NewReader(text))).Decode(argument)
}

// cachedSIF returns the file of an entry that the policy allows. It fills the entry first if no other task does.
func (c *call) cachedSIF(ctx context.Context, s source) (string, error) {
	var err error
	isNew := s.Entry.Find() == ""
	if isNew {
		err = c.fill(ctx, s)
	}
	if errors.Is(err, errLockLost) { // it was suspended, and another task has taken over
		err = c.fill(ctx, s)
	}
	if sitepolicy.IsRefusal(err) {
		return "", err
	}
	if !isNew || err != nil { // otherwise the conversion has applied the policy
		if err := c.approve(ctx, s); err != nil {
			return "", err
		}
	}
	file := s.Entry.Find()
	if file == "" {
		return "", cmp.Or(err, errors.New("the cache has been cleaned"))
	}
	explain("%s is cached as %s", s.URI, file)
	c.dropMountedLayers(s.Entry)
	return file, nil
}

func (c *call) fill(ctx context.Context, s source) error {
	var waited time.Duration
	lock, err := s.Entry.TryLock(ctx)
	if errors.Is(err, apptainer.ErrLocked) {
		if err := c.approve(ctx, s); err != nil { // or each waiting task would get its refusal in turn
			return err
		}
		c.announce("waiting for another task to convert")
		began := time.Now()
		endWatch := c.opener.WatchWait(c.ImageArg(), c.waited, control.PartOtherTask)
		lock, err = s.Entry.Lock(ctx)
		endWatch()
		waited = time.Since(began)
		c.waited.OtherTask += waited
	}
	if err != nil {
		return err
	}
	finish := lock.Finish
	defer func() { finish() }()
	file := draftOf(lock)
	if err := os.WriteFile(file, nil, sifMode); err != nil {
		return err
	}
	err = c.convert(lock.Context(), s, file)
	if !lock.IsHeld() {
		return errLockLost
	}
	if sitepolicy.IsRefusal(err) { // waiting tasks must get the verdict too, and not turn to the real program
		finish = lock.Release
	}
	if err != nil {
		return err
	}
	if waited >= open.SlowStart {
		c.tellFallback(s.URI, "waited for the lock of another job, which had begun to add "+s.URI+" to Apptainer's cache; to avoid that, pull it before the jobs start")
	}
	return lock.Commit(file)
}

// draftOf returns the path at which the lock holder writes the SIF before committing it.
func draftOf(lock *apptainer.Lock) string { return filepath.Join(lock.Dir, "image.sif") }

// convert writes a SIF to an empty file. It keeps the layers where the real program would unpack them, which takes more
// room.
func (c *call) convert(ctx context.Context, s source, file string) error {
	dir, err := scratch.New(c.value("tmpdir"), conversionPrefix)
	if err != nil {
		dir, err = scratch.New(filepath.Dir(file), "."+conversionPrefix)
	}
	if err != nil {
		return err
	}
	defer dir.Remove()
	rememberCache(s.Entry.Cache)
	c.announce("converting")
	var notes io.Writer
	if isVerbose() || c.showsProgress() {
		notes = os.Stderr
	}
	v := conversion{Source: s, Output: file, Scratch: dir.Name(), Warns: !c.isSet("silent"), Waited: c.takeWaited()}
	err = v.run(ctx, notes)
	if errors.As(err, new(toldFailure)) && !sitepolicy.IsRefusal(err) {
		return cmp.Or(showSeedsError(err), err)
	}
	return err
}

func (v conversion) run(ctx context.Context, notes io.Writer) error {
	cmd := exec.CommandContext(ctx, "/proc/self/exe", ConvertCommand, encode(v))
	cmd.Args[0], cmd.Stderr, cmd.SysProcAttr = "muster", notes, &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // so that it removes its temporary files
	cmd.WaitDelay = 5 * time.Second
	told := &sentences{shown: v.Warns}
	cmd.Stdout = told
	if v.Background {
		cmd.WaitDelay = time.Second // the job may need its memory
		// Set GOMAXPROCS in the environment. Otherwise the child would start its threads before it has read its limits.
		cmd.Env = append(os.Environ(), fmt.Sprint("GOMAXPROCS=", min(backgroundLimits.Cores, runtime.GOMAXPROCS(0))))
	}
	runtime.LockOSThread() // the signal comes when the starting thread exits
	defer runtime.UnlockOSThread()
	if err := cmd.Run(); err != nil {
		return cmp.Or(told.failure, fmt.Errorf("converting the image: %w", err))
	}
	return nil
}

// Convert writes the SIF that a wrapper has asked for. It takes layers from the real program's cache, and adds new ones.
func Convert(ctx context.Context, opener open.Opener, argument string, notes io.Writer) error {
	var v conversion
	if err := decode(argument, &v); err != nil {
		return err
	}
	credhelper.Inherit(v.Waited.Helper)
	opener = v.Source.withCache(opener)
	opener.Notify, opener.Pulls, opener.Wanted, opener.Waited = open.PrintTo(os.Stdout), !v.Background, v.Source.Digest, v.Waited
	applyLimits(opener.Config, v.Source.Limits)
	if v.Background {
		applyLimits(opener.Config, backgroundLimits)
		_ = os.WriteFile("/proc/self/oom_score_adj", []byte("1000"), 0) // to be killed instead of the job's program
	} else {
		defer os.RemoveAll(v.Scratch)                   // the wrapper may have been killed
		opener.NodeCache, _ = opener.Config.OpenStore() // a conversion does not need it
		opener.Config.UsePrivateStore(v.Scratch)
	}
	if opener.NodeCache != nil {
		defer opener.NodeCache.Close()
	}
	err := v.write(ctx, opener, notes)
	// Many login nodes have a small /tmp, so try again with the layers beside the SIF.
	if errors.Is(err, errNoRoomForLayers) {
		opener.Config.UsePrivateStore(v.Output + ".layers")
		defer os.RemoveAll(opener.Config.Store.Dir)
		opener.Waited = launch.Waited{} // the first attempt has recorded that
		err = v.write(ctx, opener, notes)
	}
	if v.Background {
		v.Source.Entry.Cache.NoteFailure(err)
	}
	if err != nil {
		removePartial(v.Output)
	}
	isSeedsAnswer := errors.As(err, new(*control.Error)) && opener.HasSeeds()
	if sitepolicy.IsRefusal(err) || isSeedsAnswer {
		opener.Notify(failureMark + strings.ReplaceAll(err.Error(), "\n", "; "))
		return errors.New("the image is not converted")
	}
	return err
}

func (v conversion) write(ctx context.Context, opener open.Opener, notes io.Writer) error {
	s, o, arrived := v.Source, SIFOptions(), newArrivals()
	o.Apptainer, o.Export, o.RequireRoom, o.OnFetch = isDocker(s.URI), isDocker(s.URI), !v.Background, arrived.signal
	// File digests only help later versions of the image, so skip them if they would be neither cached nor published.
	o.NoFileDigests = !v.Background && opener.Config.Index.Location == ""
	st, err := opener.Config.OpenStore()
	if err != nil {
		return v.classify(err)
	}
	defer st.Close()
	s.restore(st)
	var layers *layerWriter
	if s.Entry.Cache != "" && !v.Background {
		layers = newLayerWriter(ctx, s, st, arrived, nil)
		defer layers.close()
	}
	stopProgress := render.Opening(notes, s.URI, o.Progress.Snapshot)
	img, err := opener.Open(ctx, nil, s.URI, o)
	stopProgress()
	if err != nil {
		return v.classify(err)
	}
	defer img.Close()
	if s.hasEntry() && !s.matches(img.Resolved) {
		return fmt.Errorf("%s has changed in the registry", s.URI)
	}
	if img.Offline {
		opener.Notify(cachedVersionWarning(s.URI, string(img.Resolved.Digest)))
	}
	if !v.Background {
		fmt.Fprintln(notes, "muster: writing the SIF")
	}
	if !isDocker(s.URI) {
		return v.copySIF(ctx, img.Image, layers)
	}
	var caching sync.WaitGroup
	defer caching.Wait()
	if layers != nil {
		caching.Go(func() { v.cacheLayers(ctx, img.Image, layers) })
	}
	return fillFile(v.Output, func(f *os.File) error { return apptainer.WriteSIFTo(ctx, img.Image, f) })
}

// classify wraps err in errNoRoomForLayers if a foreground conversion has run out of space. It returns other errors unchanged.
func (v conversion) classify(err error) error {
	if errors.Is(err, store.ErrNoSpace) && !v.Background {
		return fmt.Errorf("%w: %w", errNoRoomForLayers, err)
	}
	return err
}

// cacheLayers adds the layers to Apptainer's cache, so that waiting jobs can mount the image. Errors are ignored, because
// the SIF can be written without the cached layers.
func (v conversion) cacheLayers(ctx context.Context, img *image.Image, layers *layerWriter) {
	s := v.Source
	if layers.commit(ctx, img, layers.amongBlobs, false) == nil && s.hasEntry() {
		_ = s.Entry.PutRecord(apptainer.Record{URI: s.URI, Digest: s.Digest, Image: img.Resolved})
	}
}

// copySIF writes the image's only layer, which is a SIF, to v.Output. The layers parameter may be nil.
func (v conversion) copySIF(ctx context.Context, img *image.Image, layers *layerWriter) error {
	if layers == nil {
		return fillFile(v.Output, func(f *os.File) error { return img.CopyLayer(ctx, f, 0) })
	}
	return layers.commit(ctx, img, func(file string, _ ztoc.Digest) error {
		return errors.Join(os.Chmod(file, sifMode), os.Rename(file, v.Output))
	}, false)
}

// fillFile opens an existing, empty file, calls the write parameter to produce the content, and then syncs the file.
func fillFile(name string, write func(*os.File) error) error {
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := write(f); err != nil {
		return err
	}
	return f.Sync()
}

// SIFOptions opens an image for WriteSIF.
func SIFOptions() image.Options {
	return image.Options{
		Apptainer: true, Verified: true, Export: true, Progress: new(image.Progress),
		Presentation: tree.Presentation{User: os.Geteuid() != 0, NoOwners: true},
	}
}

// applyLimits never raises a limit, because a job may have fewer cores than the site allows.
func applyLimits(cfg *config.Config, l apptainer.Limits) {
	const memoryPerCore = 64 << 20 // for fetching and indexing
	cfg.Cores = cmp.Or(cfg.Cores, runtime.GOMAXPROCS(0))
	if l.Cores > 0 {
		cfg.Cores = min(cfg.Cores, l.Cores)
	}
	if l.Memory > 0 {
		cfg.Cores = min(cfg.Cores, max(1, int(l.Memory/memoryPerCore)))
		debug.SetMemoryLimit(min(l.Memory, debug.SetMemoryLimit(-1)))
	}
}
