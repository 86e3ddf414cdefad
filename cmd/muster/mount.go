package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"sync"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/openfiles"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// A mountRequest is what the process of a mount is told.
type mountRequest struct {
	Image       string
	Platform    string
	RequireLazy bool
	SELinux     string
	Squashfs    bool
	Raw         bool
	Config      Config
	Launch      launch.Launch
}

// A mountState is what a successor of a mount's server needs besides.
type mountState struct {
	Image string
	Job   string `json:",omitempty"` // the scope of its indexes
}

// A mountEvent is what the process of a mount tells while it opens the image. One field is set.
type mountEvent struct {
	Progress *image.Snapshot `json:",omitempty"`
	Opened   *image.Summary  `json:",omitempty"`
	Fallback string          `json:",omitempty"` // see open.Opener.Notify
	// Layers continue those of Opened, because the size of an event is limited.
	Layers []image.LayerReport `json:",omitempty"`
}

func (a *app) mountCommand() *cobra.Command {
	var f imageFlags
	var o mountFlags
	c := &cobra.Command{
		Use:   "mount IMAGE DIR",
		Short: "mount an image, an OCI artifact or a directory read-only",
		Long: `Mounts IMAGE on DIR and returns as soon as its files can be read. Data is fetched on demand, and the rest
in the background.

IMAGE is an image or artifact in a registry (ghcr.io/org/model:1, oras://ghcr.io/org/app:1), an OCI layout
(oci:DIR[:TAG]), an image file (app.sif, app.sqsh, docker-archive:app.tar, oci-archive:app.tar) or a directory (./model).

The mount is read-only, nosuid and nodev. If root mounts it, files keep their owners and all users have access, unless
a source directory denies it. Otherwise only the calling user has access, and owns every file.

With --squashfs, DIR contains only image.sqsh: the image as a squashfs, for runtimes that need a file.
That file is generated on demand and takes no disk space.

Unmount with 'muster umount DIR'. If the mount's server crashes, it is restarted without unmounting.`,
		Args: arguments(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			m, err := a.mount(cmd.Context(), args[0], args[1], f, o)
			if err != nil {
				return err
			}
			m.warnOfFileLimit(a.notes())
			return a.result(m, func(w io.Writer) { m.print(w, a.quiet) })
		},
	}
	f.add(c)
	c.Flags().StringVar(&o.selinux, "selinux-context", "", "SELinux context of the image's files")
	c.Flags().BoolVar(&o.squashfs, "squashfs", false, "show the image as one file, "+image.SquashfsName)
	c.Flags().BoolVar(&o.raw, "raw", false, "omit the files that give Apptainer, Charliecloud and enroot the image's ENV and ENTRYPOINT")
	a.jsonFlag(c)
	return c
}

// mountFlags say how an image is mounted.
type mountFlags struct {
	selinux  string
	squashfs bool
	raw      bool
}

func (a *app) mount(ctx context.Context, ref, dir string, f imageFlags, o mountFlags) (m mounted, err error) {
	cfg := a.cfg
	// The mount's process works in / and may have another environment.
	if cfg.Store.Dir, err = cfg.StoreDir(); err != nil {
		return m, err
	}
	if r, err := origin.ParseReference(origin.PreferFile(ref, "")); err != nil {
		return m, err
	} else if r.IsLocal() {
		ref = r.String()
		if err := checkOutside(dir, r.File); err != nil {
			return m, err
		}
	}
	request, err := json.Marshal(mountRequest{ref, f.platform, f.requireLazy, o.selinux, o.squashfs, o.raw, cfg, launch.Current()})
	if err != nil {
		return m, err
	}
	// The store is made, or refused, before anything of ours lies in its directory.
	st, err := a.cfg.OpenStore()
	if err != nil {
		return m, err
	}
	defer st.Close()
	if hostpath.ContainsReal(dir, cfg.Store.Dir) {
		return m, usagef("a mount on %s would hide the cache %s; choose another directory", dir, cfg.Store.Dir)
	}
	// The tasks of a job array may all name one directory, and nodes may share the cache.
	node, _ := os.Hostname()
	mountPoint := hostpath.Real(dir)
	turn := st.BeginTask(ctx, "mount on "+node+":"+mountPoint, func(int64) {})
	defer turn.End()
	if _, err := lazyfs.Mounted(mountPoint); err == nil {
		return m, usagef("an image is mounted on %s already; unmount it with 'muster umount'", dir)
	}
	log, err := mountLog(cfg.Store.Dir)
	if err != nil {
		return m, err
	}
	defer log.Close()
	abs, err := hostpath.Abs(dir)
	if err != nil {
		return m, err
	}
	made := false
	if err := os.Mkdir(dir, 0o755); err == nil {
		made = true
	} else if !errors.Is(err, fs.ErrExist) {
		return m, fmt.Errorf("%s: %w", ref, err)
	}
	var seen struct {
		sync.Mutex
		progress image.Snapshot
		opened   image.Summary
	}
	stop := render.Opening(a.notes(), ref, func() image.Snapshot {
		seen.Lock()
		defer seen.Unlock()
		return seen.progress
	})
	started, err := mountd.Start(ctx, mountd.Options{Dir: abs, Request: request, Log: log, OnEvent: func(b []byte) {
		turn.Advance(0) // count every event as progress, because it shows that mounting continues
		var e mountEvent
		if json.Unmarshal(b, &e) != nil {
			return
		}
		seen.Lock()
		defer seen.Unlock()
		if e.Progress != nil {
			seen.progress = *e.Progress
		}
		if e.Opened != nil {
			seen.opened = *e.Opened
		}
		if e.Fallback != "" {
			slog.Warn(e.Fallback)
		}
		seen.opened.Layers = append(seen.opened.Layers, e.Layers...)
	}})
	stop()
	if err != nil {
		if made {
			_ = os.Remove(dir)
		}
		var told *mountd.Error
		if errors.As(err, &told) {
			// Add the suggestion here, because the mount's process has a different working directory.
			return m, &coded{told.Code, open.SuggestDirectory(ref, err)}
		}
		return m, fmt.Errorf("%s: %w", ref, err)
	}
	if seen.opened.Offline { // the mount's process has only written this to its log
		slog.Warn(outage.Warning, "image", ref, "digest", seen.opened.Digest)
	}
	return mounted{seen.opened, started.Dir, started.Parent}, nil
}

// checkOutside refuses a mount point that would make the mount's server read its own mount.
func checkOutside(mountPoint, source string) error {
	if info, err := os.Stat(source); err != nil || !info.IsDir() {
		return nil
	}
	if hostpath.ContainsReal(source, mountPoint) || hostpath.ContainsReal(mountPoint, source) {
		return usagef("%s cannot be mounted on %s, because one contains the other", source, mountPoint)
	}
	return nil
}

// A mounted is what mount prints.
type mounted struct {
	image.Summary
	Dir     string `json:"dir"`
	Process int    `json:"pid"`
}

func (m mounted) isDirectory() bool {
	return len(m.Layers) > 0 && m.Layers[0].MediaType == origin.MediaTypeDirectory
}

// warnOfFileLimit repeats a warning that the mount's process, which inherits this one's limit, writes only to its log.
func (m mounted) warnOfFileLimit(w io.Writer) {
	err := openfiles.NewBudget().Take(len(m.Layers), 0)
	if err != nil && m.isDirectory() {
		fmt.Fprintf(w, "muster: reads may fail: %v\n", err)
	}
}

func (m mounted) print(w io.Writer, quiet bool) {
	fmt.Fprintf(w, "%s is mounted on %s\n", m.Image, m.Dir)
	if quiet {
		return
	}
	if m.isDirectory() { // its layers mean nothing to the user
		var size int64
		for _, l := range m.Layers {
			size += l.Size
		}
		fmt.Fprintf(w, "  %d files and directories, %s\n", m.Inodes, megabytes(size))
		return
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	defer tw.Flush()
	for _, l := range m.Layers {
		fmt.Fprintf(tw, "  layer %s\t%s\t%s\t%s\t%s\n", short(l.Digest), megabytes(l.Size), l.Format, l.Mode, l.Reason)
	}
}

// maxMountLog is when the log of mounts is begun anew, bytes.
const maxMountLog = 8 << 20

// mountLogRoom is what each mount has of the log even when the disk is full, bytes.
const mountLogRoom = 16 << 10

// mountLog is where the processes of mounts write what goes wrong after their command has ended.
func mountLog(store string) (*os.File, error) {
	file := filepath.Join(store, "mount.log")
	flags := os.O_CREATE | os.O_WRONLY | os.O_APPEND
	if st, err := os.Stat(file); err == nil && st.Size() > maxMountLog {
		flags |= os.O_TRUNC
	}
	log, err := os.OpenFile(file, flags, 0o600)
	if err != nil {
		return nil, err
	}
	// The warning that the disk is full must find room on it. Where this cannot be had the log is as it was.
	if st, err := log.Stat(); err == nil {
		_ = unix.Fallocate(int(log.Fd()), unix.FALLOC_FL_KEEP_SIZE, st.Size(), mountLogRoom)
	}
	return log, nil
}

const layersPerEvent = 32

// reportEvery is how often a mount's process tells how far it is.
const reportEvery = 200 * time.Millisecond

// buildMount runs in the process of a mount: it opens the image that a request names, or opens it again
// for the successor of a server that died.
func buildMount(ctx context.Context, r mountd.Request) (*mountd.Source, error) {
	if agent.IsMount(r.Request) { // a staged image: what is not in the store the agent brings
		return agent.BuildMount(ctx, r)
	}
	var q mountRequest
	if err := json.Unmarshal(r.Request, &q); err != nil {
		return nil, fmt.Errorf("request: %w", err)
	}
	a := &app{out: os.Stdout, err: os.Stderr, cfg: q.Config, quiet: true}
	if err := a.openLog(true); err != nil {
		return nil, err
	}
	s := mountState{Image: q.Image}
	if r.State != nil {
		// A digest, which is kept: nobody has to be asked.
		if err := json.Unmarshal(r.State, &s); err != nil {
			return nil, fmt.Errorf("state: %w", err)
		}
		q.Launch = launch.Launch{Job: q.Launch.Job} // the other nodes are not starting now
		a.cfg.Run.Share = s.Job != ""               // an agent may not know an image that was pulled without it
	}
	tell := func(e mountEvent) {
		if b, err := json.Marshal(e); err == nil {
			r.Report(b)
		}
	}
	progress := new(image.Progress)
	opening, opened := context.WithCancel(ctx)
	told := make(chan struct{})
	go func() {
		defer close(told)
		tick := time.NewTicker(reportEvery)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				s := progress.Snapshot()
				tell(mountEvent{Progress: &s})
			case <-opening.Done():
				return
			}
		}
	}()
	named, _ := origin.ParseReference(origin.PreferFile(q.Image, "")) // Open reports an invalid name
	opener := a.opener()
	opener.Notify = func(sentence string) { tell(mountEvent{Fallback: sentence}) }
	img, err := opener.Open(ctx, &q.Launch, s.Image, image.Options{
		Platform: q.Platform, RequireLazy: q.RequireLazy, Squashfs: q.Squashfs, Progress: progress, Table: r.Table, Presentation: presentation(true), AnyCommand: true,
		RuntimeFiles: !q.Raw, Job: s.Job, Trust: image.TrustByName.For(named),
	})
	opened()
	<-told
	if err != nil {
		return nil, err
	}
	summary := img.Summary()
	summary.Layers = nil
	tell(mountEvent{Opened: &summary})
	for layers := range slices.Chunk(img.Layers, layersPerEvent) {
		tell(mountEvent{Layers: layers})
	}
	state, err := json.Marshal(mountState{img.Resolved.Ref.WithDigest(img.Resolved.Digest).String(), img.Job()})
	if err != nil {
		_ = img.Close()
		return nil, err
	}
	// Opening took more memory than serving does; what it left goes back before the mount idles for days.
	debug.FreeOSMemory()
	options := mountOptions(q.SELinux)
	if q.Squashfs && exposesDirectory(img.Image) {
		options.AllowOther = false
	}
	if r.State != nil { // Serving is not called for a replacement server, so call Mounted here
		img.Mounted(nil)
	}
	return &mountd.Source{
		Config: img.ServerConfig(image.ServerOptions{Cores: q.Config.Cores}),
		Mount:  options, Table: img.TableFile(), State: state, Close: img.Close,
		Serving: func(_ context.Context, s *lazyfs.Server) { img.Mounted(s) },
	}, nil
}

func (a *app) umountCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "umount DIR…",
		Short: "unmount images",
		Long: `Unmounts each DIR and waits up to 30 s for its server to exit. A mount that is still in use is detached:
it disappears from DIR, and processes that have files open can read them for a short while longer.`,
		Args: arguments(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			type ended struct {
				Dir  string `json:"dir"`
				Busy bool   `json:"busy"`
			}
			done := []ended{}
			var failed error
			for _, dir := range args {
				busy, err := unmount(cmd.Context(), dir)
				if err != nil {
					failed = errors.Join(failed, err)
					continue
				}
				done = append(done, ended{dir, busy})
			}
			err := a.result(done, func(io.Writer) {
				for _, d := range done {
					if d.Busy && !a.quiet {
						fmt.Fprintf(a.err, "muster: %s was still in use and is detached: open files remain readable for a short while\n", d.Dir)
					}
				}
			})
			return errors.Join(failed, err)
		},
	}
	a.jsonFlag(c)
	return c
}

func unmount(ctx context.Context, dir string) (busy bool, err error) {
	if dir, err = hostpath.Abs(dir); err != nil {
		return false, err
	}
	return mountd.Unmount(ctx, dir)
}
