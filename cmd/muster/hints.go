package main

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/wrapper"
)

// foreignCommands says what replaces Apptainer's and Docker's commands, by the path of the command that lacks them.
var foreignCommands = map[string]string{
	"muster shell":       "use 'muster exec IMAGE sh'",
	"muster build":       "use 'muster pull' to convert an image",
	"muster images":      "use 'muster cache ls'",
	"muster rmi":         "use 'muster cache rm'",
	"muster ps":          "use 'muster status'",
	"muster login":       "muster uses the credentials of 'docker login', 'podman login' and 'apptainer registry login'",
	"muster deactivate":  "use 'export " + wrapper.SwitchVariable + "=off'",
	"muster cache prune": "use 'muster cache clean' to empty the cache",
}

// foreignRunFlags says what replaces Apptainer's and Docker's flags in 'muster run' and 'muster exec'.
var foreignRunFlags = map[string]string{
	"B": "use --bind", "v": "use --bind", "volume": "use --bind", "mount": "use --bind",
	"pwd": "use --workdir", "cwd": "use --workdir",
	"nv":             "use --gpus all",
	"env-file":       "use --env for each variable",
	"i":              "leave it out: standard input is always passed on",
	"interactive":    "leave it out: standard input is always passed on",
	"rm":             "leave it out: the container is always removed",
	"cleanenv":       "use --dialect docker, which does not pass your environment",
	"writable-tmpfs": "use --writable",
	"network":        "it is not supported: the container has the node's network",
	"p":              "it is not supported: the container has the node's network",
}

// foreignEstimateFlags says what replaces sbatch's flags in 'muster estimate'.
var foreignEstimateFlags = map[string]string{"N": "use --hosts", "nodes": "use --hosts", "t": "use --time"}

// suggestCommands makes an unknown subcommand a usage error at every level. cobra would print the help and succeed.
func suggestCommands(parent *cobra.Command) {
	addForeignCommands(parent)
	for _, c := range parent.Commands() {
		if c.HasSubCommands() && !c.Runnable() {
			c.Args, c.SuggestionsMinimumDistance = requireSubcommand, 2
			c.RunE = requireSubcommand // cobra checks the arguments only of a command that can run
		}
		suggestCommands(c)
	}
}

func requireSubcommand(c *cobra.Command, args []string) error {
	if len(args) == 0 || args[0] == "help" {
		return pflag.ErrHelp
	}
	names := c.SuggestionsFor(args[0])
	if len(names) == 0 {
		for _, sub := range c.Commands() {
			if sub.IsAvailableCommand() {
				names = append(names, sub.Name())
			}
		}
	}
	return usagef("unknown command %q for %q; use '%[2]s %s'", args[0], c.CommandPath(), strings.Join(names, "|"))
}

// suggestFlag adds muster's form to the error about another program's flag.
func suggestFlag(err error, foreign map[string]string) error {
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok || foreign[unknown.GetSpecifiedName()] == "" {
		return err
	}
	return fmt.Errorf("%w; %s", err, foreign[unknown.GetSpecifiedName()])
}

// refuseImageAsVariable catches Apptainer's -e, which takes no value. muster's would take the image, and then run the
// command's name as another image.
func refuseImageAsVariable(env []string) error {
	for _, name := range env {
		_, isSet := os.LookupEnv(name)
		if !isSet && !strings.ContainsAny(name, "=*") && (strings.ContainsAny(name, "/:") || origin.HasImageExtension(name)) {
			return usagef("-e takes an environment variable, not %q; for Apptainer's --cleanenv, %s", name, foreignRunFlags["cleanenv"])
		}
	}
	return nil
}

// addForeignCommands adds a hidden command for each of foreignCommands, which fails with its hint.
func addForeignCommands(parent *cobra.Command) {
	for path, hint := range foreignCommands {
		name, ok := strings.CutPrefix(path, parent.CommandPath()+" ")
		if !ok || strings.Contains(name, " ") {
			continue
		}
		parent.AddCommand(&cobra.Command{
			Use: name, Long: "There is no such command; " + hint + ".", Hidden: true, DisableFlagParsing: true,
			RunE: func(*cobra.Command, []string) error {
				return usagef("unknown command %q for %q; %s", name, parent.CommandPath(), hint)
			},
		})
	}
}
