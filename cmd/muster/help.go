package main

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// advancedFlag marks flags that the help hides, except in 'muster help --all'. Manual pages and shell completion include these flags.
const advancedFlag = "advanced"

func markAdvanced(c *cobra.Command, names ...string) {
	for _, name := range names {
		cobra.CheckErr(c.Flags().SetAnnotation(name, advancedFlag, []string{"true"}))
	}
}

// setUpHelp leaves advanced flags out of the help, and makes an unknown topic a usage error.
func setUpHelp(root *cobra.Command) {
	root.InitDefaultHelpCmd()
	help, _, _ := root.Find([]string{"help"})
	all := help.Flags().Bool("all", false, "also show flags that are rarely needed")
	help.Args = func(_ *cobra.Command, args []string) error {
		found, rest, err := root.Find(args)
		if err != nil || len(rest) > 0 && found.HasSubCommands() {
			return usagef("there is no help on %q; '%s --help' lists the commands", strings.Join(args, " "), found.CommandPath())
		}
		return nil
	}
	printHelp := root.HelpFunc()
	root.SetHelpFunc(func(c *cobra.Command, args []string) {
		omitted := 0
		c.Flags().VisitAll(func(f *pflag.Flag) {
			if f.Annotations[advancedFlag] != nil && !*all {
				f.Hidden = true
				omitted++
			}
		})
		printHelp(c, args)
		if omitted > 0 {
			fmt.Fprintf(c.OutOrStdout(), "\n'muster help --all%s' shows %d more flags.\n", strings.TrimPrefix(c.CommandPath(), root.Name()), omitted)
		}
	})
}
