package main

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// foreignCommands lists Apptainer's and Docker's names for muster's commands.
var foreignCommands = map[string][]string{
	"muster run":      {"exec", "shell"},
	"muster pull":     {"build"},
	"muster cache":    {"images", "rmi"},
	"muster cache ls": {"list"},
	"muster cache gc": {"clean", "prune"},
}

// foreignRunFlags says what replaces Apptainer's and Docker's flags in 'muster run'.
var foreignRunFlags = map[string]string{
	"B": "use --bind", "v": "use --bind", "volume": "use --bind", "mount": "use --bind",
	"pwd": "use --workdir", "cwd": "use --workdir",
	"nv":          "use --gpus all",
	"env-file":    "use --env for each variable",
	"i":           "leave it out: standard input is always passed on",
	"interactive": "leave it out: standard input is always passed on",
	"rm":          "leave it out: the container is always removed",
}

// foreignEstimateFlags says what replaces sbatch's flags in 'muster estimate'.
var foreignEstimateFlags = map[string]string{"N": "use --hosts", "nodes": "use --hosts", "t": "use --time"}

// suggestCommands makes an unknown subcommand a usage error at every level. cobra would print the help and succeed.
func suggestCommands(parent *cobra.Command) {
	for _, c := range parent.Commands() {
		c.SuggestFor = foreignCommands[c.CommandPath()]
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

// loginHint answers a command that muster does not need.
func loginHint() *cobra.Command {
	return &cobra.Command{
		Use: "login", Hidden: true, DisableFlagParsing: true,
		RunE: func(*cobra.Command, []string) error {
			return usagef("there is no login command; muster uses the credentials of 'docker login', 'podman login' and 'apptainer registry login'")
		},
	}
}
