// Package topology finds out which hosts share an uplink, from host lists or Slurm's topology files.
package topology

import (
	"cmp"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// Groups returns the group of each host. Items are the values of cluster.groups: a host list for each group, or
// file:PATH of a topology.conf or topology.yaml. Without items, the file beside the slurm.conf that slurmConf finds
// is read, if there is one. Hosts that are not listed share the group "".
func Groups(items []string, slurmConf func() string) (func(host string) string, error) {
	if len(items) == 0 {
		return (&slurmTopology{findConf: slurmConf, groups: noGroup}).group, nil
	}
	var lists []string
	for _, item := range items {
		more := []string{item}
		if file, ok := strings.CutPrefix(item, "file:"); ok {
			var err error
			if more, err = read(file); err != nil {
				return nil, err
			}
			if len(more) == 0 {
				return nil, fmt.Errorf("%s lists no switch or block with nodes", file)
			}
		}
		lists = append(lists, more...)
	}
	return index(lists)
}

// slurmTopology reads Slurm's file when a job needs it, and again once that is a minute ago. The agent starts before a
// configless node has the file, and perhaps before the file system with it is mounted.
type slurmTopology struct {
	findConf func() string

	mu      sync.Mutex
	groups  func(string) string
	readAt  time.Time
	pending chan func(string) string // of a read that has not returned
}

func (t *slurmTopology) group(host string) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Since(t.readAt) > time.Minute {
		t.refresh()
		t.readAt = time.Now()
	}
	return t.groups(host)
}

// refresh keeps the previous groups if a shared file system does not respond.
func (t *slurmTopology) refresh() {
	if t.pending == nil {
		result := make(chan func(string) string, 1)
		go func() { result <- slurmGroups(t.findConf()) }()
		t.pending = result
	}
	select {
	case t.groups = <-t.pending:
		t.pending = nil
	case <-time.After(2 * time.Second):
		slog.Warn("the file system with Slurm's topology is not responding")
	}
}

// slurmGroups reads the file that Slurm would. Nobody has asked for it, so one that cannot be read only costs a warning.
func slurmGroups(conf string) func(string) string {
	for _, name := range []string{"topology.yaml", "topology.conf"} {
		file := filepath.Join(filepath.Dir(conf), name)
		if _, err := os.Stat(file); err != nil {
			continue
		}
		lists, readErr := read(file)
		group, err := index(lists)
		if err = cmp.Or(readErr, err); err == nil {
			return group
		}
		slog.Warn("Slurm's topology is ignored; set cluster.groups", "file", file, "cause", err)
		break
	}
	return noGroup
}

func noGroup(string) string { return "" }

func index(lists []string) (func(string) string, error) {
	group := map[string]string{}
	for i, list := range lists {
		hosts, err := hostlist.ExpandAll(hostlist.Normalize(list))
		if err != nil {
			return nil, fmt.Errorf("group %.80q: %w", list, err)
		}
		for _, h := range hosts {
			group[h] = fmt.Sprint("group", i)
		}
	}
	return func(host string) string { return group[host] }, nil
}

func read(file string) ([]string, error) {
	text, err := slurm.Whole(file, input.ReadText)
	if err != nil {
		return nil, err
	}
	lists, err := parse(string(text))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return lists, nil
}

// parse returns the host list of each leaf switch, block or ring.
func parse(text string) (lists []string, err error) {
	nodes := regexp.MustCompile(`(?i)(?:^|\s)Nodes\s*=\s*("[^"]*"|\S+)`)
	for line := range strings.Lines(strings.ReplaceAll(text, "\\\n", "")) {
		line, _, _ = strings.Cut(line, "#")
		if strings.IndexAny(strings.TrimSpace(line), "-[") == 0 {
			return parseYAML(text)
		}
		if m := nodes.FindStringSubmatch(line); m != nil {
			lists = append(lists, strings.Trim(m[1], `"`))
		}
	}
	return lists, nil
}

// parseYAML takes the cluster's default topology, or else the first.
func parseYAML(text string) (lists []string, err error) {
	type leaves []struct{ Nodes string }
	type topology struct {
		Default bool `yaml:"cluster_default"`
		Tree    struct{ Switches leaves }
		Block   struct{ Blocks leaves }
		Ring    struct{ Rings leaves }
	}
	var all []topology
	if err := yaml.Unmarshal([]byte(text), &all); err != nil || len(all) == 0 {
		return nil, err
	}
	t := all[max(0, slices.IndexFunc(all, func(t topology) bool { return t.Default }))]
	for _, leaf := range slices.Concat(t.Tree.Switches, t.Block.Blocks, t.Ring.Rings) {
		if leaf.Nodes != "" {
			lists = append(lists, leaf.Nodes)
		}
	}
	return lists, nil
}
