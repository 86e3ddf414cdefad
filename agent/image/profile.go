package image

import (
	"context"
	"errors"
	"io"
	"os"

	"github.com/muster-hpc/muster/agent/image/internal/rootfs"
	"github.com/muster-hpc/muster/agent/internal/index/published"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/tree"
	"github.com/muster-hpc/muster/ztoc"
)

// maxProfile bounds an encoded profile that comes with an index, bytes.
const maxProfile = 1 << 20

// warmKey names the decompressed startup working set.
func (im *Image) warmKey() string { return im.indexed.ContentKey(im.startKey) }

// loadProfile gives the mount what is known of the image's start, and says what that is.
func (im *Image) loadProfile() string {
	b := im.keptProfile()
	if len(b) == 0 {
		return "guess"
	}
	p, err := lazyfs.DecodeProfile(b)
	if err != nil {
		im.o.Log.Warn("ignoring a startup profile", "cause", err)
		return "guess"
	}
	if im.reserved == nil || im.o.Store.FS().Memory { // the rest would evict the beginning, or take the job's memory
		p = p.Beginning()
	}
	im.config.Profile = p
	if im.openWarm() {
		return "warm"
	}
	return "profile"
}

// openWarm gives the mount the kept warm file. One that is damaged, or of other layers (a derived blob that was made
// again), would keep the server from starting: it is deleted, and made again by this mount.
func (im *Image) openWarm() bool {
	w, err := im.o.Store.Get(store.KindWarm, im.warmKey())
	if err != nil {
		return false
	}
	c := im.config
	c.Warm = w
	if _, err = lazyfs.New(c); err == nil {
		im.config.Warm = w
		return true
	}
	_ = w.Close()
	im.o.Log.Info("ignoring the cached startup data", "cause", err)
	im.dropWarm()
	return false
}

// keepWarm implements lazyfs.Config.KeepWarm. Of the mounts that start together, only one writes the file.
func (im *Image) keepWarm(write func(io.Writer) error) (*os.File, error) {
	key := im.warmKey()
	noWait, cancel := context.WithCancel(context.Background())
	cancel()
	task := im.o.Store.BeginTask(noWait, "warm "+key, func(int64) {})
	defer task.End()
	if task == (store.Task{}) {
		im.skipsWarm.Store(true)
	}
	if im.skipsWarm.Load() {
		return nil, nil
	}
	err := im.o.Store.Put(store.KindWarm, key, write)
	if errors.Is(err, store.ErrNoSpace) {
		return nil, nil // the store has said so
	}
	if err != nil {
		return nil, err
	}
	f, err := im.o.Store.Get(store.KindWarm, key)
	if err == nil {
		im.writtenWarm.Store(f)
	}
	return f, err
}

// dropWarm removes the kept warm file. The next mount writes a new one.
func (im *Image) dropWarm() {
	if err := im.o.Store.Delete(store.KindWarm, im.warmKey()); err != nil {
		im.o.Log.Debug("cannot remove the cached startup data", "cause", err)
	}
}

// keptProfile is the encoded profile of the image, or nothing.
func (im *Image) keptProfile() []byte { return KeptProfile(im.o.Store, im.startKey) }

// KeptProfile is an encoded profile that the store has under Surveyed.Start, or nothing.
func KeptProfile(st *store.Store, start string) []byte {
	f, err := st.Get(store.KindProfile, start)
	if err != nil {
		return nil
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, maxProfile+1))
	if err != nil || len(b) > maxProfile {
		return nil
	}
	return b
}

// MergeProfiles is what any of some encoded profiles has, in the order of the first that has it. What is no profile is left out.
func MergeProfiles(all [][]byte) []byte {
	var known []lazyfs.Profile
	for _, b := range all {
		if p, err := lazyfs.DecodeProfile(b); err == nil && len(b) <= maxProfile {
			known = append(known, p)
		}
	}
	if len(known) == 0 {
		return nil
	}
	return known[0].Merge(known[1:]...).Encode()
}

// fetchProfile returns the profile that came with an index, or nil if it is unusable.
func (f *finder) fetchProfile(ctx context.Context, ix *foundIndex) []byte {
	b, err := ix.download(ctx, f.o.Repo, *ix.profile, maxProfile)
	if err == nil {
		_, err = lazyfs.DecodeProfile(b)
	}
	if err != nil {
		f.o.Log.Info("ignoring the index's startup profile", "cause", err)
		return nil
	}
	return b
}

// cacheProfile adds the published profile to this node's, which may come from a shorter run.
func (f *finder) cacheProfile() {
	if p, err := lazyfs.DecodeProfile(f.profile); err == nil {
		f.o.mergeProfile(f.img, p)
	}
}

// keepProfile merges what a mount has recorded so far into the cached profile.
func (im *Image) keepProfile(p lazyfs.Profile) {
	extended := im.o.storeProfile(&im.recorded, im.startKey, p)
	if extended && im.writtenWarm.Load() == nil { // a mount extends its own warm file by itself
		im.dropWarm()
	}
}

// mergeProfile adds p to the cached profile of img.
func (o Options) mergeProfile(img rootfs.Image, p lazyfs.Profile) {
	key := img.StartKey()
	extended := o.storeProfile(new(published.ProfileMerger), key, p)
	if extended {
		_ = o.Store.Delete(store.KindWarm, img.ContentKey(key)) // it lacks what is new, but is not wrong
	}
}

// storeProfile adds p to the profile that is cached under key, and reports whether that has changed an existing one.
func (o Options) storeProfile(m *published.ProfileMerger, key string, p lazyfs.Profile) (extended bool) {
	// Ignore the error: a damaged profile is treated as empty.
	old, _ := lazyfs.DecodeProfile(KeptProfile(o.Store, key))
	p, changed := m.Merge(old, p)
	if !changed {
		return false
	}
	if err := o.Store.PutBytes(store.KindProfile, key, p.Encode()); err != nil {
		o.notCached("cannot cache the startup profile", err)
	}
	return len(old.Ranges) > 0
}

// A Server is what the image asks of the lazyfs.Server that serves it.
type Server interface {
	ReadFile(ctx context.Context, row tree.Row, p []byte, off int64) (int, error)
	Ahead(ctx context.Context, p lazyfs.Profile)
	Readers(ctx context.Context, rows []tree.Row, f func(row tree.Row, pid uint32) bool)
}

// Guess has s fetch ahead what the command will probably touch first, when nothing better is known. It returns
// when the guess is made, long before everything has arrived; run it beside the mount.
func (im *Image) Guess(ctx context.Context, s Server) {
	if im.start != "guess" && !im.hinted {
		return
	}
	args := im.o.Command
	if len(args) == 0 {
		args = append(append(args, im.Resolved.ConfigFile.Entrypoint...), im.Resolved.ConfigFile.Cmd...)
	}
	if im.o.Squashfs {
		s = im.throughFile(s)
	}
	g := im.guesser(ctx, s)
	if im.o.AnyCommand && !im.o.Squashfs { // the kernel reads a squashfs file for whoever reads in it
		g.readers = s.Readers
	}
	g.guess(ctx, args)
}

func (im *Image) guesser(ctx context.Context, s Server) *guesser {
	return &guesser{
		table:   im.tree.Root,
		env:     im.Resolved.ConfigFile.Env,
		workdir: im.Resolved.ConfigFile.WorkingDir,
		seen:    map[tree.Row]bool{},
		open: func(ctx context.Context, row tree.Row) io.ReaderAt {
			return readerAt(func(p []byte, off int64) (int, error) { return s.ReadFile(ctx, row, p, off) })
		},
		found: func(row tree.Row, parts []ztoc.Range) {
			if parts == nil {
				parts = []ztoc.Range{{End: guessFile}}
			}
			s.Ahead(ctx, im.fileProfile(row, parts))
		},
	}
}

// fileProfile is parts of a file as a profile, guessFile bytes at most.
func (im *Image) fileProfile(row tree.Row, parts []ztoc.Range) (p lazyfs.Profile) {
	left := int64(guessFile)
	for _, part := range parts {
		end := min(part.End, im.tree.Root.Size(row))
		for off := max(part.Start, 0); off < end && left > 0; {
			e := im.tree.Root.Extent(row, off)
			if e.Len <= 0 {
				break
			}
			n := min(e.Len, end-off, left)
			if e.Layer >= 0 {
				p.Ranges = append(p.Ranges, lazyfs.ProfileRange{Layer: e.Layer, Start: e.Offset, End: e.Offset + n})
			}
			off += n
			left -= n
		}
	}
	return p
}

type readerAt func(p []byte, off int64) (int, error)

func (f readerAt) ReadAt(p []byte, off int64) (int, error) { return f(p, off) }
