package container

import (
	"cmp"
	"context"
	"io"
	"os"
	"path"
	"slices"
	"strings"

	"golang.org/x/term"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/entry"
	"github.com/muster-hpc/muster/cmd/muster/internal/input"
)

// A Request is the command line and configuration of muster run.
type Request struct {
	Image         string
	Args          []string
	Binds, Env    []string
	Workdir, User string
	Entrypoint    string
	HasEntrypoint bool // Entrypoint was given, even if it is empty
	GPUs          string
	TTY           string
	Report        string
	SELinux       string
	Runtime       string
	WritableSize  int64
	ReadOnly      bool
	NoRank        bool
	UseEntry      bool
	Entry         entry.Config

	// Open opens Image. Ranks share a mount only if their OpenSettings are equal.
	Open         func(context.Context) (*image.Image, io.Closer, error)
	OpenSettings string
	// HandOver is called once the command runs. Termination signals then go to the channel, and no longer cancel Run.
	HandOver func(chan<- os.Signal)
}

// A plan is a validated request: all that is known before the image is opened.
type plan struct {
	Request
	options     runtime.Options
	host        entry.Entry
	rank        bool // shares namespaces and the mount with other ranks
	launcherEnv []string
	userEnv     []string
}

func newPlan(r Request, environ []string) (p plan, err error) {
	p.Request = r
	p.options = runtime.Options{
		Name: r.Image, ReadOnly: r.ReadOnly, Runtime: r.Runtime, WritableSize: r.WritableSize, Context: r.SELinux,
	}
	if names := runtime.Names(os.Geteuid() == 0); r.Runtime != "" && !slices.Contains(names, r.Runtime) {
		return p, input.Errorf("--runtime is %q: it must be one of %s", r.Runtime, strings.Join(names, ", "))
	}
	if r.Workdir != "" && !path.IsAbs(r.Workdir) {
		return p, input.Errorf("--workdir %q is not absolute", r.Workdir)
	}
	if p.userEnv, err = entry.ExpandEnv(r.Env, environ); err != nil {
		return p, input.Errorf("--env %v", err)
	}
	if p.options.Terminal, err = wantsTerminal(r.TTY); err != nil {
		return p, err
	}
	if err := cmp.Or(p.addLauncher(environ), p.addHost(environ)); err != nil {
		return p, err
	}
	for _, s := range r.Binds {
		b, err := runtime.ParseBind(s)
		if err != nil {
			return p, input.Errorf("%v", err)
		}
		p.options.Binds = append(p.options.Binds, b)
	}
	// As in Docker, a mount does not hide one below it, whatever their order.
	depth := func(b runtime.Bind) int { return strings.Count(path.Clean(b.Target), "/") }
	slices.SortStableFunc(p.options.Binds, func(a, b runtime.Bind) int { return depth(a) - depth(b) })
	return p, nil
}

func (p *plan) addLauncher(env environment) error {
	if p.NoRank || !env.isTask() {
		return nil
	}
	p.rank, p.launcherEnv = !env.isOnlyTask(), env.launcherVariables(p.GPUs == "")
	for _, dir := range env.launcherDirs() {
		p.options.Binds = append(p.options.Binds, runtime.Bind{Source: dir, Target: dir, Optional: true})
	}
	if err := runtime.CheckRank(p.Runtime); p.rank && err != nil {
		return input.Errorf("%v: use --runtime builtin, or --no-rank if the tasks do not communicate", err)
	}
	return nil
}

func (p *plan) addHost(environ []string) error {
	gpus, err := entry.ParseGPUs(p.GPUs)
	if err != nil {
		return input.Errorf("--gpus %v", err)
	}
	config := entry.Config{CDIDirs: p.Entry.CDIDirs}
	if p.UseEntry {
		config = p.Entry
	}
	p.host, err = config.ResolveWithGPUs(environ, gpus)
	p.options.Binds, p.options.Drivers = append(p.options.Binds, p.host.Binds...), p.host.Drivers
	return err
}

func wantsTerminal(flag string) (bool, error) {
	have := term.IsTerminal(0) && term.IsTerminal(1)
	switch {
	case flag == "true" && !have:
		return false, input.Errorf("--tty: standard input and output must be terminals")
	case flag != "true" && flag != "false" && flag != "auto":
		return false, input.Errorf("--tty is %q: it must be auto, true or false", flag)
	}
	return have && flag != "false", nil
}

// command combines the image's configuration and the user's overrides by Docker's rules.
func (p *plan) command(c origin.Config) runtime.Command {
	if p.HasEntrypoint {
		c.Entrypoint, c.Cmd = []string{p.Entrypoint}, nil
	}
	if slices.Equal(c.Entrypoint, []string{""}) {
		c.Entrypoint = nil
	}
	if len(p.Args) > 0 {
		c.Cmd = p.Args
	}
	if os.Geteuid() != 0 {
		c.User = "" // ordinary users are themselves in every image
	}
	// Unlike a job step, this container inherits no LD_LIBRARY_PATH that setting one could overwrite.
	env := slices.Concat(c.Env, p.host.Env(append([]string{"LD_LIBRARY_PATH="}, c.Env...)), p.launcherEnv)
	if t := os.Getenv("TERM"); p.options.Terminal && t != "" {
		env = append(env, "TERM="+t)
	}
	env = slices.DeleteFunc(env, func(kv string) bool { // --env NAME unsets what the caller has not set
		name, _, _ := strings.Cut(kv, "=")
		return slices.Contains(p.Env, name)
	})
	return runtime.Command{
		Args: slices.Concat(c.Entrypoint, c.Cmd), Env: append(env, p.userEnv...),
		Dir: cmp.Or(p.Workdir, c.WorkingDir), User: cmp.Or(p.User, c.User),
	}.WithEnvScripts(p.userEnv)
}
