package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// reconfiguresWhole is the first version of Slurm whose controller restarts itself to reconfigure. Earlier ones exit if nodes are added or
// removed, and ignore a new PrologSlurmctld or EpilogSlurmctld.
const reconfiguresWhole = "23.11.0"

// checkReconfigurable returns an error if the site's pending edits of slurm.conf would make slurmctld exit.
func checkReconfigurable(ctx context.Context, in install.SlurmInstallation, cluster slurm.Cluster) error {
	if in.Version >= slurm.ParseVersion(reconfiguresWhole) {
		return nil
	}
	running, err := in.Running(ctx, cluster)
	if running == "" || err != nil { // reconfigure reports the error
		return nil
	}
	loaded, err := in.Run(ctx, "scontrol", "--all", "--oneliner", "show", "nodes")
	if err != nil {
		return err
	}
	limit, _ := strconv.Atoi(slurm.Setting([]byte(running), "MaxNodeCount"))
	if changed := changedNodes(cluster, loaded, limit); len(changed) > 0 {
		return fmt.Errorf("slurm.conf adds or removes nodes (%s), so 'scontrol reconfigure' would stop slurmctld: restart slurmctld first",
			hostlist.Fold(changed))
	}
	return nil
}

// changedNodes compares slurm.conf with the output of 'scontrol show nodes'. That includes dynamic nodes, and may omit
// cloud and future ones: these count as new only if the controller has no room for them (limit, or 0 if unknown).
func changedNodes(cluster slurm.Cluster, loaded string, limit int) (changed []string) {
	configured, known := map[string]bool{}, map[string]bool{}
	for _, list := range slurm.Settings([]byte(cluster.Conf), "NodeName") {
		names, err := hostlist.ExpandAll(list)
		if err != nil {
			return nil
		}
		for _, name := range names {
			if !strings.EqualFold(name, "default") {
				configured[name] = true
			}
		}
	}
	for line := range strings.Lines(loaded) {
		name := slurm.Setting([]byte(line), "NodeName")
		known[name] = true
		if name != "" && !configured[name] && !strings.Contains(line, "DYNAMIC") {
			changed = append(changed, name)
		}
	}
	if len(known) == 0 { // PrivateData may hide them
		return nil
	}
	var expected []string
	for _, n := range cluster.Nodes() {
		expected = append(expected, n.Name)
	}
	if limit > 0 && len(configured) > limit {
		expected = slices.Sorted(maps.Keys(configured))
	}
	return append(changed, slices.DeleteFunc(expected, func(name string) bool { return known[name] })...)
}

// reconfigure has slurmctld load its configuration, if it is running, and verifies that it still is.
func reconfigure(ctx context.Context, c *install.Change, in install.SlurmInstallation, cluster slurm.Cluster) error {
	running, err := in.Running(ctx, cluster)
	if running == "" || err != nil {
		return err
	}
	if ignoresNewHooks(in.Version, running) {
		c.Note("restart slurmctld: Slurm %v runs new controller hooks only then; until then, an array's tasks may resolve a tag differently, "+
			"and cancelled jobs wait for their prologs", in.Version)
	}
	_, refused := in.Run(ctx, "scontrol", "reconfigure")
	running, err = in.Running(ctx, cluster)
	if running == "" && err == nil {
		return errors.Join(refused, errors.New("slurmctld has stopped: see its log, and start it again"))
	}
	return cmp.Or(refused, err)
}

// ignoresNewHooks reports whether a controller with the given output of 'scontrol show config' needs a restart to run its hooks.
func ignoresNewHooks(v slurm.Version, running string) bool {
	isUnset := func(key string) bool {
		return slices.Contains([]string{"", "(null)"}, slurm.Setting([]byte(running), key))
	}
	lacksHook := isUnset("PrologSlurmctld") || isUnset("EpilogSlurmctld")
	return lacksHook && v < slurm.ParseVersion(reconfiguresWhole)
}
