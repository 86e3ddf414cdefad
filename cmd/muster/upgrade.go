package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"time"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/lazyfs"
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
			all := len(args) == 0
			if all {
				args = mountd.Mounts()
			}
			done, failed := upgradeMounts(cmd.Context(), args, all)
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

type upgradedMount struct {
	Dir     string  `json:"dir"`
	Seconds float64 `json:"seconds"`
}

// upgradeMounts upgrades each mount in turn. With skipEnded, one that is unmounted meanwhile is no error.
func upgradeMounts(ctx context.Context, dirs []string, skipEnded bool) (done []upgradedMount, failed error) {
	done = []upgradedMount{}
	for _, dir := range dirs {
		began := time.Now()
		ctx, cancel := context.WithTimeout(ctx, upgradeWait)
		err := mountd.Upgrade(ctx, dir)
		cancel()
		switch {
		case err == nil:
			done = append(done, upgradedMount{dir, time.Since(began).Seconds()})
		case isMounted(dir):
			failed = errors.Join(failed, fmt.Errorf("%w; the mount is served as before", err))
		case !skipEnded:
			failed = errors.Join(failed, err)
		}
	}
	return done, failed
}

func isMounted(dir string) bool {
	_, err := lazyfs.Mounted(dir)
	return !errors.Is(err, fs.ErrNotExist)
}
