// Muster distributes container images to the nodes of a job and mounts them lazily.
//
// Each subcommand has a file here that parses its flags and calls a package, most often one under internal/.
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/preflight/overlayprobe"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/procs"
	"github.com/muster-hpc/muster/cmd/muster/internal/wrapper"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

func main() {
	container.Resume()
	wrapper.Main(version)
	// The process inside a run's namespaces is this same program; it never comes back from here.
	runtime.Inside(func(ctx context.Context, dir string, o runtime.Options) (*os.File, error) {
		m := mountOptions(o.Context)
		m.AllowOther = true // everybody in the namespace, and nobody else is
		dev, err := lazyfs.Mount(ctx, dir, m)
		if err != nil {
			return nil, err
		}
		// As in a staged mount, so that what programs read as they start is the same there. Only root of the host may.
		if c, err := lazyfs.Mounted(dir); err == nil {
			_ = c.SetReadahead(mountd.DefaultReadahead)
		}
		return dev, nil
	})
	overlayprobe.Main()
	// So are the processes of a mount.
	mountd.Main(buildMount, exitCode)
	account.RestoreHome()
	os.Exit(run(os.Args[1:]))
}

// run is main without the process: arguments in, exit code out.
func run(args []string) int {
	ctx, cancel := context.WithCancelCause(context.Background())
	defer cancel(nil)
	a := &app{out: os.Stdout, err: os.Stderr}
	signals := make(chan os.Signal, 4)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	go func() {
		for s := range signals {
			if to := a.signalsTo.Load(); to != nil {
				*to <- s
			} else if n, ok := s.(syscall.Signal); ok {
				cancel(interrupted{n})
			}
		}
	}()
	root := a.command()
	root.SetArgs(args)
	procs.Restore(coresFor(root, args))
	err := root.ExecuteContext(ctx)
	var by interrupted
	if err != nil && errors.As(context.Cause(ctx), &by) {
		fmt.Fprintln(a.err, "muster:", by)
		return 128 + int(by.signal)
	}
	return a.ended(err)
}

// coresFor returns how many cores a command can use. Each core adds threads, which are scarce on login nodes and in large launches.
func coresFor(root *cobra.Command, args []string) int {
	cmd, _, _ := root.Find(args) // ignore the error, which is reported when the command is executed
	if cmd == nil {
		return procs.All
	}
	switch cmd.Name() {
	case "run", "exec", "mount", "host-exec":
		// These commands only wait for other processes. The exceptions are "run" and "exec", once they open the image themselves.
		return procs.Few
	case wrapper.ServeCommand, container.ServeSharedCommand:
		return 32 // a mount has at most this many decompressors
	}
	return procs.All
}

// ended says how a command has ended, and is its exit code.
func (a *app) ended(err error) int {
	if err != nil && !errors.Is(err, errSaid) {
		a.complain(err)
	}
	return exitCode(err)
}

// interrupted ends what is going on because of a signal.
type interrupted struct{ signal syscall.Signal }

func (i interrupted) Error() string { return "interrupted by signal: " + i.signal.String() }

// handOver passes signals to the command that runs from now on. All that end muster come in by one channel, so that
// one that comes while they are handed over goes to one of the two, and not to none.
func (a *app) handOver(to chan<- os.Signal) { a.signalsTo.Store(&to) }

func (a *app) command() *cobra.Command {
	root := &cobra.Command{
		Use:   "muster",
		Short: "distribute and lazily mount container images on a cluster",
		Long: `muster pulls a container image once for all nodes of a job, shares it peer to peer and mounts it without
unpacking. With a layer index, programs start before the download has finished. Without one, the first use downloads
the whole image and builds the index. 'muster demo' shows both.

Flags override MUSTER_* environment variables, which override /etc/muster/agent.yaml.
'muster help config' lists the settings, and 'muster help exit-codes' the exit codes.`,
		Version:       version,
		SilenceErrors: true,
		SilenceUsage:  true,
		PersistentPreRunE: func(cmd *cobra.Command, args []string) error {
			if err := checkOutputs(cmd, args); err != nil {
				return err
			}
			return a.configure(cmd)
		},
	}
	root.SetOut(a.out)
	root.SetErr(a.err)
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return usagef("%w; see '%s --help'", err, cmd.CommandPath())
	})
	a.flags(root)
	group := func(title string, commands ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: title, Title: title + ":"})
		for _, c := range commands {
			c.GroupID = title
		}
		root.AddCommand(commands...)
	}
	group("Run containers", a.activateCommand(), a.execCommand(), a.runCommand(), a.pullCommand(), a.mountCommand(), a.umountCommand(),
		a.hostExecCommand(), a.indexCommand(), a.cacheCommand(), a.demoCommand())
	group("Use a cluster's agents", a.stageCommand(), a.unstageCommand(), a.prestageCommand(), a.statusCommand())
	group("Analyze", a.preflightCommand(), a.planCommand(), a.estimateCommand(), a.reportCommand(), a.studyCommand(),
		a.similarityCommand(), a.ztocCommand())
	group("Administer", a.setupCommand(), a.installCommand(), a.agentCommand(), a.doctorCommand(), a.healthCommand(),
		a.upgradeMountsCommand())
	group("Called by other programs", a.hookCommand(), a.importerCommand(), a.kubernetesCommand(), a.serveViewCommand(),
		a.serveSharedCommand(), a.convertCommand())
	root.AddCommand(a.versionCommand(), manCommand(), exitCodesTopic(), configTopic())
	suggestCommands(root)
	setUpHelp(root)
	a.completeValues(root)
	units.ExtendDurationFlags(root)
	return root
}

// arguments makes a wrong number of arguments a usage error, with the usage line.
func arguments(check cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if err := check(cmd, args); err != nil {
			return usage(fmt.Errorf("%w; usage: %s", err, cmd.UseLine()))
		}
		return nil
	}
}

// An app is what the commands share: where to write, and the configuration once it is read.
type app struct {
	out, err   *os.File
	cfg        Config
	configFile string          // as given with --config, absolute
	snapshot   config.Snapshot // if cfg is the agent's
	control    *control.Client // of this node's agent; it connects when first used
	quiet      bool
	json       bool
	level      slog.LevelVar                    // of the log; set by openLog
	signalsTo  atomic.Pointer[chan<- os.Signal] // set while signals belong to the command that runs
}
