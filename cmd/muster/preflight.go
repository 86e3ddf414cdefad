package main

import (
	"errors"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/preflight"
)

func (a *app) preflightCommand() *cobra.Command {
	o := preflight.Options{Link: 1000, Config: &a.cfg, Open: a.repository, Warn: a.warn}
	c := &cobra.Command{
		Use:   "preflight JOBFILE|IMAGE",
		Short: "check an image for problems before fetching it",
		Long: `Reads only the manifest, config and indexes, and reports the image's size, its layer count
against the limits of Docker and overlayfs, a missing platform, the estimated time of a first
start, the space it needs, and empty, repeated or unsupported layers. It also says how much of
the image is in the cache already, as layers or as files of earlier versions, and what that saves.

JOBFILE is as for 'muster estimate'. With several images, --json prints an array.
The exit code is 0 if all images can be used; otherwise see 'muster help exit-codes'.`,
		Args: arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			o.Located, o.Trust = a.opener().LocatedIndex, a.opener().IndexTrust()
			results, err := preflight.Run(cmd.Context(), args, o)
			if len(results) == 0 {
				return err
			}
			return errors.Join(a.result(perImage(results)), err)
		},
	}
	c.Flags().StringVar(&o.Platform, "platform", "", "platform of the image, such as linux/arm64; by default this machine's")
	c.Flags().Var(&o.Link, "link", "rate of the link to the registry, such as 10Gbit/s; a bare number is Mbit/s")
	addPriceFlags(c, &o.Pricing)
	a.jsonFlag(c)
	return c
}
