package main

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// manCommand writes the man pages for 'make install'. cobra's generator is not used because it reads help as Markdown,
// and would link a Markdown parser into every mount process.
func manCommand() *cobra.Command {
	return &cobra.Command{
		Use: "man DIR", Hidden: true, Args: arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error { return writeManPages(cmd.Root(), args[0]) },
	}
}

var roff = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "\n", "\n\\&").Replace

func manName(c *cobra.Command) string { return strings.ReplaceAll(c.CommandPath(), " ", "-") }

// writeManPages writes a page for c, and for each command and help topic below it.
func writeManPages(c *cobra.Command, dir string) error {
	var b strings.Builder
	fmt.Fprintf(&b, ".\\\" -*- coding: UTF-8 -*-\n.TH %s 1 \"\" \"muster %s\"\n.nh\n.ad l\n", strings.ToUpper(manName(c)), version)
	fmt.Fprintf(&b, ".SH NAME\n%s \\- %s\n", manName(c), roff(c.Short))
	if c.Runnable() {
		fmt.Fprintf(&b, ".SH SYNOPSIS\n%s\n", roff(c.UseLine()))
	}
	b.WriteString(".SH DESCRIPTION\n")
	for paragraph := range strings.SplitSeq(strings.TrimSpace(cmp.Or(c.Long, c.Short)), "\n\n") {
		if strings.Contains("\n"+paragraph, "\n ") { // a table or an example
			fmt.Fprintf(&b, ".PP\n.nf\n\\&%s\n.fi\n", roff(paragraph))
		} else {
			fmt.Fprintf(&b, ".PP\n\\&%s\n", roff(paragraph))
		}
	}
	if c.HasAvailableLocalFlags() {
		b.WriteString(".SH OPTIONS\n")
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		one := pflag.NewFlagSet("", pflag.ContinueOnError)
		one.AddFlag(f)
		if name, help, visible := strings.Cut(strings.TrimSpace(one.FlagUsages()), "   "); visible {
			fmt.Fprintf(&b, ".TP\n\\fB%s\\fR\n\\&%s\n", roff(name), roff(help))
		}
	})
	b.WriteString(".SH SEE ALSO\n")
	if c.HasParent() {
		fmt.Fprintf(&b, ".TP\n.BR %s (1)\n\\&%s\n", manName(c.Parent()), roff(c.Parent().Short))
	}
	for _, sub := range c.Commands() {
		if sub.IsAvailableCommand() || sub.IsAdditionalHelpTopicCommand() {
			fmt.Fprintf(&b, ".TP\n.BR %s (1)\n\\&%s\n", manName(sub), roff(sub.Short))
			if err := writeManPages(sub, dir); err != nil {
				return err
			}
		}
	}
	return os.WriteFile(filepath.Join(dir, manName(c)+".1"), []byte(b.String()), 0o644)
}
