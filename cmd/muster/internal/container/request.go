package container

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
	"golang.org/x/term"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/dialect"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/entry"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/internal/jobenv"
)

// A Request is the command line and configuration of muster run or muster exec.
type Request struct {
	Image         string
	Args          []string
	Binds, Env    []string
	Workdir, User string
	Entrypoint    string
	HasEntrypoint bool   // Entrypoint was given, even if it is empty
	Dialect       string // docker or apptainer; by default that of the program that built the image
	App           string
	GPUs          string
	TTY           string
	Report        string
	SELinux       string
	WritableSize  int64
	ReadOnly      bool // the default; it only contradicts Writable
	Writable      bool
	Save          string // a file for the container; implies Writable
	NoRank        bool
	PrivatePIDs   bool
	UseEntry      bool
	Exec          bool // implies UseEntry
	Entry         entry.Config
	Shared        Shared
	Notes         io.Writer // gets what --quiet suppresses

	// Open opens Image. Ranks share a mount only if their OpenSettings are equal.
	Open         func(context.Context) (*lifecycle.Image, error)
	OpenSettings string
	// Fallback may be the image file itself. It is read if the image's source fails.
	Fallback io.ReaderAt
	// OnFallback is called once, when Fallback has first served a read. It must be set with Fallback.
	OnFallback func(cause error)
	// HandOver is called once the command runs. Termination signals then go to the channel, and no longer cancel Run.
	HandOver func(chan<- os.Signal)
}

// A plan is a validated request: all that is known before the image is opened.
type plan struct {
	Request
	options  runtime.Options
	run      dialect.Run
	warnings []string
	rank     bool // shares namespaces and the mount with other ranks
}

func newPlan(r Request, environ []string) (p plan, err error) {
	r.Writable = r.Writable || r.Save != ""
	switch {
	case r.Writable && r.ReadOnly:
		return p, input.Errorf("--read-only contradicts --writable and --save")
	case r.Workdir != "" && !path.IsAbs(r.Workdir):
		return p, input.Errorf("--workdir %q is not absolute", r.Workdir)
	case !slices.Contains([]string{"", "docker", "apptainer"}, r.Dialect):
		return p, input.Errorf("--dialect is %q: it must be docker or apptainer", r.Dialect)
	}
	r.UseEntry = r.UseEntry || r.Exec || r.Dialect == "apptainer"
	p.Request = r
	p.run = dialect.Run{
		Args: r.Args, Unset: r.Env, Workdir: r.Workdir, User: r.User, App: r.App, Writable: r.Writable,
		WritableSize: r.WritableSize, Image: r.Image, Exec: r.Exec, CleanEnv: r.Dialect == "docker", Caller: currentCaller(environ),
	}
	p.run.HostDevices = !p.run.Root && r.GPUs == "" // root could change the node's /dev, and --gpus hides the other GPUs
	if ref, err := origin.ParseReference(r.Image); err == nil && ref.File != "" {
		p.run.Image = ref.File
	}
	if !p.run.Root && dialect.IsRoot(r.User) {
		p.run.User, p.run.RemapRoot = "", true
	}
	if r.HasEntrypoint {
		p.run.Entrypoint = &r.Entrypoint
	}
	if p.run.Env, err = entry.ExpandEnv(r.Env, environ); err != nil {
		return p, input.Errorf("--env %v", err)
	}
	if p.run.Terminal, err = wantsTerminal(r.TTY); err != nil {
		return p, err
	}
	if err := cmp.Or(p.addLauncher(environ), p.addSite(environ), p.addBinds(), p.checkSave()); err != nil {
		return p, err
	}
	isRootsOwn := p.run.Root && !p.rank
	p.options = runtime.Options{
		Binds: p.run.Mounts(), WritableSize: r.WritableSize, Context: r.SELinux,
		Terminal: r.TTY == "true", Interactive: p.run.Terminal, PrivatePIDs: r.PrivatePIDs || isRootsOwn, KeepRoot: r.Save != "",
	}
	return p, nil
}

// currentCaller describes this process, without accessing any of its directories.
func currentCaller(environ []string) dialect.Caller {
	c := dialect.Caller{Root: os.Geteuid() == 0, Environ: environ, Home: runtime.Getenv(environ, "HOME"), Umask: 0o022}
	c.Dir, _ = unix.Getwd() // it may have been deleted
	// umask(2) would have to change it, under other threads.
	status, _ := os.ReadFile("/proc/self/status")
	if _, rest, ok := strings.Cut(string(status), "\nUmask:"); ok {
		_, _ = fmt.Sscanf(rest, "%o", &c.Umask)
	}
	return c
}

func (p *plan) addLauncher(env launch.Environment) error {
	if p.NoRank || !env.IsTask() {
		return nil
	}
	p.rank = !env.IsOnlyTask()
	p.run.LauncherEnv, p.run.LauncherDirs, p.run.PMILibrary = env.Forwarded(), env.Dirs(), env.PMILibrary()
	if p.GPUs == "" {
		p.run.LauncherEnv = append(p.run.LauncherEnv, env.Matching(entry.GPUVariables...)...)
	}
	if p.rank && p.run.RemapRoot {
		return input.Errorf("--user %s puts each MPI rank in its own user namespace, which breaks shared-memory transports: "+
			"add --no-rank if the tasks do not communicate", p.User)
	}
	if p.rank && p.PrivatePIDs {
		return input.Errorf("--pid hides the MPI ranks from each other, which breaks shared-memory transports: " +
			"add --no-rank if the tasks do not communicate")
	}
	return nil
}

func (p *plan) addSite(environ []string) error {
	gpus, err := entry.ParseGPUs(p.GPUs)
	if err != nil {
		return input.Errorf("--gpus %v", err)
	}
	if p.GPUs != "" { // the container numbers its GPUs from 0; for "all", the site's variables have the caller's
		p.run.Environ = slices.DeleteFunc(slices.Clone(environ), func(kv string) bool {
			return len(launch.Environment{kv}.Matching(entry.GPUVariables...)) > 0
		})
	}
	config := entry.Config{CDIDirs: p.Entry.CDIDirs}
	if p.UseEntry {
		config = p.Entry
	}
	p.run.Site, err = config.ResolveWithGPUs(environ, gpus)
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

// spec applies the dialect that the user or the image asks for.
func (p *plan) spec(image origin.Config) (runtime.Spec, error) {
	isSIF := dialect.IsApptainer(image)
	if p.App != "" && !isSIF {
		return runtime.Spec{}, input.Errorf("--app needs an image that Apptainer has built")
	}
	if isSIF && p.Dialect == "" && !p.UseEntry { // which only the image could tell
		p.UseEntry = true
		if err := p.addSite(jobenv.Original()); err != nil {
			return runtime.Spec{}, err
		}
	}
	if !p.UseEntry {
		return dialect.Docker(p.run, image), nil
	}
	if p.run.Root { // account.RestoreHome leaves root without one
		p.run.Home = cmp.Or(p.run.Home, "/root")
	}
	spec, err := dialect.Apptainer(p.run, image)
	if isSIF || p.Dialect == "apptainer" { // Apptainer uses the node's driver, whatever the image has or requires
		spec.Root.Drivers.NVIDIA = nil
	}
	return spec, err
}
