package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// upgradeWait bounds the upgrade of one mount.
const upgradeWait = 90 * time.Second

func (a *app) upgradeMountsCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "upgrade-mounts [DIR…]",
		Short: "switch live mounts to this version of muster",
		Long: `Replaces the server processes of the mounts at DIR with this binary. Without DIR it upgrades all of your mounts,
or every user's if you are root. Run it after installing a new version. Reads pause briefly and do not fail.

A mount whose format this version cannot read keeps its old processes. The command then explains why and exits with 1.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				args = mountd.Mounts()
			}
			type upgraded struct {
				Dir     string  `json:"dir"`
				Seconds float64 `json:"seconds"`
			}
			done := []upgraded{}
			var failed error
			for _, dir := range args {
				began := time.Now()
				ctx, cancel := context.WithTimeout(cmd.Context(), upgradeWait)
				err := mountd.Upgrade(ctx, dir)
				cancel()
				if err != nil {
					failed = errors.Join(failed, fmt.Errorf("%w; the mount is served as before", err))
					continue
				}
				done = append(done, upgraded{dir, time.Since(began).Seconds()})
			}
			err := a.result(done, func(w io.Writer) {
				for _, d := range done {
					fmt.Fprintf(w, "%s is served by muster %s\n", d.Dir, version)
				}
			})
			return errors.Join(failed, err)
		},
	}
	a.jsonFlag(c)
	return c
}
