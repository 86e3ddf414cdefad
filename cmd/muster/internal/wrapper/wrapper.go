// Package wrapper puts muster in front of Apptainer and Singularity. Links named after them point to muster, which prepares the image
// and then executes the real program on that image:
//
//  1. An image whose SIF is in Apptainer's cache is taken from there (source.go).
//  2. Any other image is mounted, if that is safe (start.go, serve.go). One mount at a time copies the layers into that cache
//     while they arrive (layers.go), and then converts them (export.go). The other mounts read the layers from there.
//  3. A command that cannot use a mount converts the image first, or waits for the task that does (convert.go).
//
// Before these steps, the wrapper sets up the user's shared directories (shared.go).
//
// If the wrapper does not understand a command, cannot speed it up, or fails, it passes the command to the real program unchanged.
// Only a refusal by the site's policy is final (policy.go), and one by a registry that only a seed reaches (outage.go).
package wrapper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/term"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/internal/jobenv"
	"github.com/muster-hpc/muster/internal/sitepolicy"
)

// SwitchVariable is "off" to run the real program unchanged, and "verbose" to print what the wrapper does.
const SwitchVariable = "MUSTER_APPTAINER"

// A shell's exit codes for a command that it cannot run.
const (
	exitCannotExecute = 126
	exitNotFound      = 127
)

// probeTimeout bounds the local commands that the wrapper runs before it decides.
const probeTimeout = 20 * time.Second

// errPulled is how a pull ends that needs no real program.
var errPulled = errors.New("pulled")

// A call is one invocation of the wrapper.
type call struct {
	name    string   // that it was started as
	program string   // the real one
	env     []string // for it
	opener  open.Opener
	waited  launch.Waited // and not yet recorded
	options
	hasRegistryOptions bool // see applyRegistryOptions
	isPinnedTag        bool // see pin
}

// Main does not return if this process was started as apptainer or singularity.
func Main(version string) {
	if cmdline.IsProgram(os.Args[0]) {
		account.RestoreHome()
		os.Exit(wrap(os.Args[0], os.Args[1:], version))
	}
}

func wrap(link string, args []string, version string) int {
	name, path := filepath.Base(link), os.Getenv("PATH")
	program, found := locate(link, path)
	if !found {
		fmt.Fprintf(os.Stderr, "%s: command not found (muster needs the real program in PATH)\n", name)
		return exitNotFound
	}
	c := &call{name: name, program: program, env: withPath(jobenv.Original(), pathWithoutLinks(path)), opener: open.Opener{Version: version}}
	slog.SetDefault(slog.New(slog.DiscardHandler)) // standard error belongs to the real program
	var whyUnchanged error
	if os.Getenv(SwitchVariable) != "off" {
		args = c.withSharedDirs(context.Background(), args)
		c.waited.Since = time.Now()
		err := c.accelerate(context.Background(), args)
		c.recordWaited(err)
		if errors.Is(err, errPulled) {
			return 0
		}
		if status, ok := errors.AsType[exitStatus](err); ok {
			return int(status)
		}
		if sitepolicy.IsRefusal(err) || errors.As(err, new(finalAnswer)) {
			return refuse(err)
		}
		explain("running %s unchanged: %v", program, err)
		whyUnchanged = err
	}
	args, err := c.approveUnchanged(context.Background(), args)
	if err != nil {
		return refuse(err)
	}
	if whyUnchanged != nil {
		c.tellUnchanged(whyUnchanged)
	}
	fmt.Fprintf(os.Stderr, "%s: %v\n", name, c.execReal(args))
	return exitCannotExecute
}

// takeWaited returns the waits so far to a caller that has them recorded.
func (c *call) takeWaited() (w launch.Waited) {
	w, c.waited = c.waited, launch.Waited{}
	return w
}

func (c *call) recordWaited(outcome error) {
	if c.waited.Total() > 0 {
		c.opener.RecordWaited(c.ImageArg(), c.takeWaited(), outcome)
	}
}

func (c *call) execReal(args []string) error {
	c.recordWaited(nil)
	return runtime.Exec(c.program, append([]string{c.name}, args...), c.env)
}

func isVerbose() bool { return os.Getenv(SwitchVariable) == "verbose" }

func explain(format string, args ...any) {
	if isVerbose() {
		fmt.Fprintf(os.Stderr, "muster: "+format+"\n", args...)
	}
}

func (c *call) showsProgress() bool {
	return term.IsTerminal(2) && !c.isSet("quiet") && !c.isSet("silent")
}

// announce tells a user at a terminal what the wrapper is about to wait for.
func (c *call) announce(what string) {
	if c.showsProgress() {
		fmt.Fprintf(os.Stderr, "muster: %s %s\n", what, c.ImageArg())
	}
}

// accelerate returns errPulled, an exitStatus, or the reason to run the real program unchanged. No container has started by then.
func (c *call) accelerate(ctx context.Context, args []string) (err error) {
	if cmdline.CleansCache(args) {
		return cmp.Or(c.clean(ctx, args), errors.New("it cleans its own cache"))
	}
	c.Command, err = cmdline.Parse(args)
	if errors.Is(err, cmdline.ErrNoImage) {
		c.Command, err = commandOnAlias(args)
	}
	if err != nil {
		return err
	}
	if s := c.resolveAlias(); s.hasEntry() {
		return c.runAliased(ctx, s)
	}
	if err := c.checkUseful(); err != nil {
		return err
	}
	if err := c.configure(ctx); err != nil {
		return err
	}
	switch {
	case !c.Starts():
		return c.pull(ctx)
	case isRemote(c.ImageArg()):
		return c.start(ctx)
	}
	err = c.startShared(ctx, c.ImageArg())
	if _, isCached := c.sourceOfSIF(c.ImageArg()); isCached && sitepolicy.IsRefusal(err) {
		return errRefusedPath // approveUnchanged asks about its image
	}
	return err
}

// checkUseful rejects most calls by their arguments and muster's settings, so that those cost next to nothing.
func (c *call) checkUseful() error {
	switch arg := c.ImageArg(); {
	case c.Verb == "inspect":
		return errors.New("inspect is left to the real program")
	case c.Verb == "pull" && isRemote(arg) && !isDocker(arg):
		return c.checkAgent()
	case !c.Starts() && !isDocker(arg):
		return errors.New("the source is not a docker:// image")
	case isRemote(arg):
		return nil
	case hasTransport(arg):
		return errors.New("the image is not from a registry")
	}
	file, err := filepath.Abs(c.ImageArg())
	if err := cmp.Or(err, c.loadConfig()); err != nil {
		return err
	}
	return c.checkSharing(file)
}

// checkAgent returns an error if muster would only download a finished SIF, as the real program does.
func (c *call) checkAgent() error {
	if err := c.loadConfig(); err != nil {
		return err
	}
	if !c.opener.UsesAgent() {
		return errors.New("the source is not a docker:// image, and there is no agent")
	}
	return nil
}

// configure reads the real program's settings and muster's.
func (c *call) configure(ctx context.Context) error {
	if err := c.readSite(ctx); err != nil {
		return err
	}
	if err := c.checkSource(); err != nil {
		return err
	}
	if isRemote(c.ImageArg()) {
		if err := c.applyRegistryOptions(); err != nil {
			return err
		}
	}
	return c.loadConfig()
}

// applyRegistryOptions calls exportRegistryOptions once, because that removes some of the variables that it reads.
func (c *call) applyRegistryOptions() error {
	if c.hasRegistryOptions {
		return nil
	}
	c.hasRegistryOptions = true
	return c.exportRegistryOptions()
}

func (c *call) readSite(ctx context.Context) error {
	if err := checkScript(c.program); err != nil {
		return err
	}
	buildcfg, err := probe(ctx, c.env, c.program, "buildcfg")
	if err != nil {
		return err
	}
	c.site, err = apptainer.ReadSite(buildcfg, func(s apptainer.Site) string { return options{c.Command, s}.value("config") })
	return err
}

func (c *call) loadConfig() error {
	cfg, _, err := config.LoadTolerant("", nil)
	c.opener.Config = &cfg
	return err
}

// probe runs a command that has no side effects, and returns its output.
func probe(ctx context.Context, env []string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env, cmd.WaitDelay = env, time.Second
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w", strings.Join(args, " "), err)
	}
	return string(out), nil
}
