package main

import (
	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/doctor"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
)

func (a *app) doctorCommand() *cobra.Command {
	var o doctor.Options
	c := &cobra.Command{
		Use:   "doctor [IMAGE…] [--job [-- SCHEDULER OPTION…]]",
		Short: "check this node's setup, and suggest a fix for each problem",
		Long: `Checks the kernel, FUSE, the clock, the cache, the certificate, the agent, and the configuration of Slurm, Flux and
containerd where present. The agent contacts some of its peers. For each IMAGE it fetches the manifest, or has its seeds
do so, with this user's credentials. Without an agent, this command fetches it.

With --job it also submits a one-task job for each IMAGE and verifies that the task ran inside it. Arguments after --
go to srun or flux submit:

    muster doctor --job debian:12 -- --partition=gpu --nodelist=node7

The exit code is 1 if a check fails, and 0 if there are only warnings.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.Images = args
			if dash := cmd.ArgsLenAtDash(); dash >= 0 && o.Job {
				o.Images, o.JobArgs = args[:dash], args[dash:]
			}
			if o.Job && len(o.Images) == 0 {
				return usagef("--job needs an IMAGE")
			}
			o.Config, o.ConfigFile, o.Version, o.Origin, o.Remedy = &a.cfg, a.configFile, version, registries.ForUser(&a.cfg, version), nextStep
			report := doctor.Run(cmd.Context(), o)
			if err := a.result(report, report.Print); err != nil || !report.Failed() {
				return err
			}
			return &coded{exitOther, errSaid}
		},
	}
	c.Flags().BoolVar(&o.Job, "job", false, "run a one-task job in each IMAGE")
	a.jsonFlag(c)
	return c
}
