// Package apptainer puts muster in front of Apptainer and Singularity. Links with their names lead to this program, which
// replaces the image argument by a lazy mount and then executes the real program. Whatever it does not understand, cannot
// speed up or fails at goes to the real program unchanged.
package apptainer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
)

// SwitchVariable is "off" to run the real program unchanged, and "verbose" to print what the wrapper does.
const SwitchVariable = "MUSTER_APPTAINER"

// A shell's exit codes for a command that it cannot run.
const (
	exitCannotExecute = 126
	exitNotFound      = 127
)

// errPulled is how a pull ends that needs no real program.
var errPulled = errors.New("pulled")

// A call is one invocation of the wrapper.
type call struct {
	program string   // the real one
	env     []string // for it
	cmdline.Command
}

// Main does not return if this process was started as apptainer or singularity.
func Main() {
	if cmdline.IsProgram(os.Args[0]) {
		os.Exit(wrap(filepath.Base(os.Args[0]), os.Args[1:]))
	}
}

func wrap(name string, args []string) int {
	path := pathWithoutLinks(os.Getenv("PATH"))
	program, found := findProgram(name, path)
	if !found {
		fmt.Fprintf(os.Stderr, "%s: command not found (muster needs the real program in PATH)\n", name)
		return exitNotFound
	}
	c := &call{program: program, env: withPath(os.Environ(), path)}
	if os.Getenv(SwitchVariable) != "off" {
		err := c.accelerate(context.Background(), args)
		if errors.Is(err, errPulled) {
			return 0
		}
		explain("running %s unchanged: %v", program, err)
	}
	err := runtime.Exec(program, append([]string{name}, args...), c.env)
	fmt.Fprintf(os.Stderr, "%s: %v\n", name, err)
	return exitCannotExecute
}

func explain(format string, args ...any) {
	if os.Getenv(SwitchVariable) == "verbose" {
		fmt.Fprintf(os.Stderr, "muster: "+format+"\n", args...)
	}
}

// accelerate returns errPulled, or the reason to run the real program unchanged. No container has started by then.
func (c *call) accelerate(ctx context.Context, args []string) (err error) {
	if c.Command, err = cmdline.Parse(args); err != nil {
		return err
	}
	if c.Verb == "pull" || c.Verb == "build" {
		return c.pull(ctx)
	}
	if c.Verb == "inspect" || c.Verb == "test" {
		return fmt.Errorf("%s is left to the real program", c.Verb)
	}
	return c.start(ctx)
}

// option returns a flag's value, or else that of the environment variable that stands for it. A switch that is turned
// off counts as absent.
func (c *call) option(flag string, variables ...string) string {
	value, given := c.Value(flag)
	variables = append(variables, strings.ToUpper(strings.ReplaceAll(flag, "-", "_")))
	for _, prefix := range []string{"APPTAINER_", "SINGULARITY_"} {
		for _, name := range variables {
			if !given {
				value, given = os.LookupEnv(prefix + name)
			}
		}
	}
	if value == "0" || strings.EqualFold(value, "false") {
		return ""
	}
	return value
}

// refuse returns an error if any of some options is in effect.
func (c *call) refuse(flags ...string) error {
	for _, flag := range flags {
		if c.option(flag) != "" {
			return fmt.Errorf("--%s is in effect", flag)
		}
	}
	return nil
}

// sourceOptions change which image the real program would fetch, or how, in ways that muster does not follow.
var sourceOptions = []string{"arch", "arch-variant", "platform", "authfile", "docker-login", "oci", "keep-layers", "config", "config-file"}

// registryFlags translates the options that muster shares with the real program, for the image ref.
func (c *call) registryFlags(ref string) ([]string, error) {
	if err := c.refuse(sourceOptions...); err != nil {
		return nil, err
	}
	if _, given := c.Value("docker-username"); given { // as variables, muster finds the credentials too
		return nil, errors.New("--docker-username is in effect")
	}
	_, name, isURI := strings.Cut(ref, "://")
	if !isURI || c.option("no-https", "NOHTTPS") == "" && c.option("nohttps") == "" {
		return nil, nil
	}
	host, _, _ := strings.Cut(name, "/")
	return []string{"--origin-plain-http=" + host}, nil
}
