package main

import (
	"context"
	"encoding/json"
	"os"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/controller"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/importer"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/prolog"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/step"
	"github.com/muster-hpc/muster/internal/credhelper"
)

func (a *app) hookCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "hook",
		Short: "commands that schedulers call before, during and after a job",
		Long: `Only schedulers call these commands; 'muster install slurm' and 'muster install flux' set that up.
They read the job's details from the environment that the scheduler provides.`,
	}
	c.AddCommand(a.slurmHooks(), a.fluxHooks(), a.secretCommand(), a.usesHelperCommand(), a.evictCommand())
	return c
}

func (a *app) slurmHooks() *cobra.Command {
	c := &cobra.Command{
		Use:   "slurm",
		Short: "Slurm's prologs, epilogs and step hook",
		Long: `Hooks for Slurm. A job selects its image with --image=REF, which the plug-in adds to srun, sbatch and salloc,
or without the plug-in with --comment=image=REF.`,
	}
	c.AddCommand(
		hookSubcommand(a, "prolog", "Prolog: mount the job's image on this node", prolog.New, (*prolog.Hooks).SlurmProlog),
		hookSubcommand(a, "epilog", "Epilog: release the job's images on this node", prolog.New, (*prolog.Hooks).SlurmEpilog),
		hookSubcommand(a, "prolog-ctld", "PrologSlurmctld: start prefetching, or hold a job with an invalid image", controller.New, (*controller.Hooks).SlurmPrologCtld),
		hookSubcommand(a, "epilog-ctld", "EpilogSlurmctld: cancel prefetching for a job that has ended", controller.New, (*controller.Hooks).SlurmEpilogCtld),
		hookSubcommand(a, "resume", "from ResumeProgram: start prefetching on nodes that boot for a job", controller.New, (*controller.Hooks).SlurmResume),
		hookSubcommand(a, "watch", "service on the controller: prefetch for jobs that are about to start", newSlurmWatcher, (*controller.Hooks).SlurmWatch),
		hookSubcommand(a, "step", "for the plug-in: create a step's container", step.New, (*step.Hooks).SlurmStep),
	)
	return c
}

func (a *app) fluxHooks() *cobra.Command {
	c := &cobra.Command{
		Use:   "flux",
		Short: "Flux's prolog, epilog and step hook",
		Long: `Hooks for Flux. A job selects its image with -o muster.image=REF (flux run, submit, batch, alloc), or with
--setattr=system.muster.image=REF.`,
	}
	c.AddCommand(
		hookSubcommand(a, "prolog", "job-manager.prolog: mount the job's image on this node", prolog.New, (*prolog.Hooks).FluxProlog),
		hookSubcommand(a, "epilog", "job-manager.epilog: release the job's images on this node", prolog.New, (*prolog.Hooks).FluxEpilog),
		hookSubcommand(a, "housekeeping", "job-manager.housekeeping: release what an epilog left, and trim the cache", prolog.New, (*prolog.Hooks).FluxHousekeeping),
		hookSubcommand(a, "step", "for the shell plug-in: create a job's container", step.New, (*step.Hooks).FluxStep),
		hookSubcommand(a, "watch", "service of the instance owner: prefetch for pending jobs, reject invalid images", controller.New, (*controller.Hooks).FluxWatch),
	)
	return c
}

// newSlurmWatcher finds Slurm as the installer does. The service has no script that would set its environment.
func newSlurmWatcher(c *hook.Call) *controller.Hooks {
	in := install.FindSlurm(context.Background(), "", "")
	_ = os.Setenv("PATH", os.Getenv("PATH")+":"+in.Bin())
	if in.Conf != "" {
		_ = os.Setenv("SLURM_CONF", in.Conf)
	}
	return controller.New(c)
}

// hookSubcommand makes a command of a hook. Hooks take no arguments.
func hookSubcommand[H any](a *app, use, short string, create func(*hook.Call) H, run func(H, context.Context) error) *cobra.Command {
	return &cobra.Command{
		Use: use, Short: short, Args: arguments(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return run(create(a.hookCall()), cmd.Context())
		},
	}
}

// secretCommand prints the calling user's credentials for an image's registry. The prolog runs it as the job's user,
// so that root never reads a user's files or runs their credential helpers.
func (a *app) secretCommand() *cobra.Command {
	return &cobra.Command{
		Use: "secret IMAGE", Hidden: true, Args: arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := origin.ParseReference(args[0])
			if err != nil {
				return err
			}
			secret, err := a.userSecret(cmd.Context(), ref)
			credhelper.Note(cmd.ErrOrStderr())
			if err != nil {
				return err
			}
			return json.NewEncoder(a.out).Encode(secret)
		},
	}
}

// usesHelperCommand prints whether a program supplies the calling user's credentials for an image's registry. The prolog
// runs it as the job's user before it holds a job that was denied access.
func (a *app) usesHelperCommand() *cobra.Command {
	return &cobra.Command{
		Use: "uses-helper IMAGE", Hidden: true, Args: arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := origin.ParseReference(args[0])
			if err != nil {
				return err
			}
			return json.NewEncoder(a.out).Encode(origin.UsesHelper(cmd.Context(), ref))
		},
	}
}

// evictCommand evicts unused data from the calling user's cache. The agent runs it as that user, for a job that needs the disk, or
// with 0 bytes, to return the cache to its share of the disk.
func (a *app) evictCommand() *cobra.Command {
	return &cobra.Command{
		Use: "evict BYTES", Hidden: true, Args: arguments(cobra.ExactArgs(1)),
		RunE: a.withStore(func(st *store.Store, args []string) error {
			bytes, err := strconv.ParseInt(args[0], 10, 64)
			if err != nil {
				return usage(err)
			}
			if bytes == 0 {
				st.LeaveRoomFor(store.Image{})
			} else {
				st.EvictUnused(bytes)
			}
			return nil
		}),
	}
}

func (a *app) importerCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "importer",
		Short: "image importer for pyxis: provides a lazily loaded squashfs file",
		Long: `Implements the importer protocol of pyxis. In plugstack.conf, point pyxis at the script that
'muster install slurm' writes:

    required /usr/lib/slurm/spank_pyxis.so importer=/usr/lib/muster/slurm/importer use_squashfuse=1

The agent provides the image: the one that the job's prolog staged, or one staged for this step.
If no agent is running, the image is mounted for the user alone.`,
	}
	c.AddCommand(
		&cobra.Command{
			Use: "get docker://[USER@][REGISTRY#]IMAGE[:TAG]", Short: "print the path of an image's squashfs file",
			Args: arguments(cobra.ExactArgs(1)),
			RunE: func(cmd *cobra.Command, args []string) error {
				hooks := importer.New(a.hookCall())
				hooks.MountSquashfs = func(ctx context.Context, image, dir string) error {
					_, err := a.mount(ctx, image, dir, imageFlags{}, mountFlags{squashfs: true})
					return err
				}
				return hooks.Get(cmd.Context(), args[0])
			},
		},
		hookSubcommand(a, "release", "release the image; safe to call at any time, and repeatedly", importer.New, (*importer.Hooks).Release),
	)
	return c
}

func (a *app) hookCall() *hook.Call {
	return &hook.Call{
		Config: a.cfg, ConfigFile: a.configFile, Snapshot: a.snapshot, Out: a.out, Err: a.err, Client: a.control,
		Credentials: a.userSecret, ExitCode: exitCode,
	}
}
