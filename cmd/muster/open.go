package main

import (
	"context"
	"os"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

// imageFlags are the flags of commands that open an image.
type imageFlags struct {
	platform    string
	requireLazy bool

	barOnly   bool                // show progress at a terminal, but not in a job's log; not a flag
	confirmed bool                // see open.Opener; not a flag
	forIndex  bool                // see image.Options; not a flag
	index     *image.IndexOptions // see image.Options; not a flag
	verified  bool                // see image.Options; not a flag
}

func (f *imageFlags) add(c *cobra.Command) {
	c.Flags().StringVar(&f.platform, "platform", "", "platform of the image, such as linux/arm64; default this machine's")
	c.Flags().BoolVar(&f.requireLazy, "require-lazy", false, "fail when a layer of 4 MiB or more would have to be fetched whole first")
}

func (a *app) opener() open.Opener {
	return open.Opener{Config: &a.cfg, Version: version, ExitCode: exitCode}
}

func (a *app) repository(ref string) (origin.Repository, error) { return a.opener().Repository(ref) }

// presentation is how the image's owners look to whoever runs muster: root has use for real ones, others
// would find files that belong to nobody. copies says that the tree may be copied, and not only run.
func presentation(copies bool) tree.Presentation {
	if os.Geteuid() == 0 {
		return tree.Presentation{}
	}
	return tree.Presentation{User: true, UID: uint32(os.Geteuid()), GID: uint32(os.Getegid()), NoOwners: !copies}
}

// openImage opens ref and shows how far it is. What fails names the image.
func (a *app) openImage(ctx context.Context, l *launch.Launch, ref string, f imageFlags, command []string) (*lifecycle.Image, error) {
	progress := new(image.Progress)
	if !f.barOnly || render.IsTerminal(a.notes()) {
		defer render.Opening(a.notes(), ref, progress.Snapshot)()
	}
	opener := a.opener()
	opener.Confirmed = f.confirmed
	return opener.Open(ctx, l, ref, image.Options{
		Platform: f.platform, RequireLazy: f.requireLazy, Verified: f.verified, Command: command, Progress: progress,
		ForIndex: f.forIndex, Index: f.index, Presentation: presentation(false),
	})
}

// mountOptions are those of every mount that muster makes. They have no name, because all users can read the mount table.
func mountOptions(selinux string) lazyfs.MountOptions {
	return lazyfs.MountOptions{Context: selinux, AllowOther: os.Geteuid() == 0}
}
