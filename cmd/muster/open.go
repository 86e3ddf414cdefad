package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	goruntime "runtime"
	"strings"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/daemon"
	"github.com/muster-hpc/muster/cmd/muster/internal/jobswarm"
	"github.com/muster-hpc/muster/cmd/muster/internal/render"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

// imageFlags are the flags of commands that open an image.
type imageFlags struct {
	platform    string
	requireLazy bool
}

func (f *imageFlags) add(c *cobra.Command) {
	c.Flags().StringVar(&f.platform, "platform", "", "platform of the image, such as linux/arm64; default this machine's")
	c.Flags().BoolVar(&f.requireLazy, "require-lazy", false, "fail when a layer of 4 MiB or more would have to be fetched whole first")
}

// client makes the client to registries, with the credentials of whoever runs muster.
func (a *app) client() (*origin.Client, error) { return origin.New(a.originOptions()) }

func (a *app) originOptions() origin.Options {
	return origin.Options{
		Version:     version,
		Credentials: origin.Docker(),
		CertsDir:    a.cfg.Origin.CertsDir,
		PlainHTTP:   a.cfg.Origin.PlainHTTP,
		Proxy:       a.cfg.Proxy(),
		MaxWait:     a.cfg.Origin.Patience,
		ResolveWait: a.cfg.Origin.ResolvePatience,
		MaxConns:    a.cfg.Origin.Connections,
	}
}

// repository opens the repository of an image as people write it.
func (a *app) repository(ref string) (origin.Repository, error) {
	r, err := origin.ParseReference(origin.PreferFile(ref, ""))
	if err != nil {
		return nil, err
	}
	if r.File != "" {
		return origin.OpenFile(r, origin.FileOptions{}), nil
	}
	c, err := a.client()
	if err != nil {
		return nil, err
	}
	return c.Repository(r)
}

// presentation is how the image's owners look to whoever runs muster: root has use for real ones, others
// would find files that belong to nobody. copies says that the tree may be copied, and not only run.
func presentation(copies bool) tree.Presentation {
	if os.Geteuid() == 0 {
		return tree.Presentation{}
	}
	return tree.Presentation{User: true, UID: uint32(os.Geteuid()), GID: uint32(os.Getegid()), NoOwners: !copies}
}

// An opened is an image with what it was opened by. Close closes all.
type opened struct {
	*image.Image
	store  *store.Store
	shared *jobswarm.Shared // nil if this process pulls by itself
}

func (o *opened) Close() error {
	defer o.store.Close()
	if o.shared != nil {
		return o.shared.Close()
	}
	return o.Image.Close()
}

// An opener is openWith or openInJob.
type opener func(ctx context.Context, ref string, o image.Options) (*opened, error)

// openImage opens ref and shows how far it is. What fails names the image.
func (a *app) openImage(ctx context.Context, open opener, ref string, f imageFlags, command []string) (*opened, error) {
	progress := new(image.Progress)
	defer render.Opening(a.notes(), ref, progress.Snapshot)()
	return open(ctx, ref, image.Options{
		Platform: f.platform, RequireLazy: f.requireLazy, Command: command, Progress: progress, Presentation: presentation(false),
	})
}

// currentLaunch returns the launch that this process belongs to.
func currentLaunch() jobswarm.Launch {
	launch := jobswarm.Detect(os.Environ())
	launch.Instance = container.LaunchID()
	return launch
}

// openInJob is openInLaunch for this process's own launch.
func (a *app) openInJob(ctx context.Context, ref string, o image.Options) (*opened, error) {
	return a.openInLaunch(ctx, currentLaunch(), ref, o)
}

// openInLaunch is openWith for a command that may be running on all nodes of a job, or beside an agent. If sharing the
// pull fails, this process pulls for itself.
func (a *app) openInLaunch(ctx context.Context, launch jobswarm.Launch, ref string, o image.Options) (*opened, error) {
	if a.cfg.Run.Share && !o.RequireLazy {
		img, err := a.openShared(ctx, launch, ref, o)
		if err == nil || ctx.Err() != nil {
			return img, err
		}
		if !errors.Is(err, jobswarm.ErrAlone) {
			slog.Debug("not sharing the pull", "image", ref, "cause", err)
		}
	}
	return a.openWith(ctx, ref, o)
}

func (a *app) openShared(ctx context.Context, launch jobswarm.Launch, name string, o image.Options) (*opened, error) {
	ref, err := origin.ParseReference(origin.PreferFile(name, ""))
	if err != nil {
		return nil, err
	}
	share := jobswarm.Options{Agent: agent.LeaseOptions{Direct: a.directSource}}
	if a.cfg.Index.Use { // the agent would use attached indexes
		share.Agent.Socket = a.cfg.Agent.Socket
	}
	if !launch.CanShare(ref, share) {
		return nil, jobswarm.ErrAlone
	}
	q := control.StageRequest{Image: ref.String(), Platform: o.Platform}
	if q.Secret, err = a.userSecret(ctx, ref); err != nil {
		return nil, err
	}
	repositories, err := daemon.Repositories(a.cfg, version)
	if err != nil {
		return nil, err
	}
	if o, err = a.withSettings(o); err != nil {
		return nil, err
	}
	share.Member = agent.MemberOptions{
		Store: o.Store, Repository: repositories, SpanSize: o.SpanSize, NoIndex: o.NoIndex, Tool: o.Tool, ExitCode: exitCode, Log: debugOnly(o.Log),
		Trust: agent.Trust(a.cfg.Index.Trust), Patience: a.cfg.Origin.Patience,
	}
	shared, err := launch.Open(ctx, share, q, o)
	if err != nil {
		_ = o.Store.Close()
		return nil, err
	}
	return &opened{shared.Image, o.Store, shared}, nil
}

// directSource returns where this user reads the layers of an image that an agent has resolved.
func (a *app) directSource(img origin.Image) (fetch.Origin, error) {
	return a.repository(img.Ref.String())
}

// debugOnly returns log if it is at debug level. What a swarm has to say does not belong in a job's output.
func debugOnly(log *slog.Logger) *slog.Logger {
	if log.Enabled(context.Background(), slog.LevelDebug) {
		return log
	}
	return slog.New(slog.DiscardHandler)
}

// withSettings adds what the configuration says to o, and opens its store. It also applies the limit on cores.
func (a *app) withSettings(o image.Options) (_ image.Options, err error) {
	if n := a.cfg.Cores; n > 0 {
		goruntime.GOMAXPROCS(n)
	}
	o.SpanSize, o.NoIndex = int64(a.cfg.Index.SpanSize), !a.cfg.Index.Use
	o.Tool, o.Requests, o.Log = "muster "+version, a.cfg.Origin.Connections, slog.Default()
	if o.Requests == 1 { // a miss must reach the client, which interrupts the prefetch for it
		o.Requests = 2
	}
	o.Store, err = a.cfg.OpenStore()
	return o, err
}

// openWith opens ref as o and the configuration say.
func (a *app) openWith(ctx context.Context, ref string, o image.Options) (*opened, error) {
	repo, err := a.repository(ref)
	if err != nil {
		return nil, err
	}
	if o, err = a.withSettings(o); err != nil {
		return nil, err
	}
	o.Repo, o.Alone = repo, true
	img, err := image.Open(ctx, o)
	if err != nil {
		_ = o.Store.Close()
		if !strings.Contains(err.Error(), ref) {
			err = fmt.Errorf("%s: %w", ref, err)
		}
		return nil, suggestDirectory(ref, repo.Reference(), err)
	}
	return &opened{Image: img, store: o.Store}, nil
}

// suggestDirectory extends the error of a name that was looked up in a registry, if a directory has that name.
func suggestDirectory(name string, ref origin.Reference, err error) error {
	if info, statErr := os.Stat(name); statErr != nil || !info.IsDir() || ref.IsLocal() {
		return err
	}
	return fmt.Errorf("%w; if you meant the directory, write ./%s", err, name)
}

// mountOptions are those of every mount that muster makes.
func mountOptions(name, selinux string) lazyfs.MountOptions {
	return lazyfs.MountOptions{Name: name, Context: selinux, AllowOther: os.Geteuid() == 0}
}
