package slurm

import (
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// Nodes lists the nodes of a partition, for Record.Avoid.
func Nodes(partition string) Command {
	return Command{"sinfo", "--noheader", "--Node", "--exact", "--partition=" + partition, "--format=%N %t %c %m %f %G"}
}

// A node is a line that Nodes prints.
type node struct {
	name, state    string
	cpus, memory   int // MiB
	features, gres string
}

func parseNodes(out string) (nodes []node) {
	for line := range strings.Lines(out) {
		if f := strings.Fields(line); len(f) == 6 {
			cpus, _ := strconv.Atoi(f[2]) // a node without a number replaces none
			memory, _ := strconv.Atoi(f[3])
			nodes = append(nodes, node{f[0], f[1], cpus, memory, f[4], f[5]})
		}
	}
	return nodes
}

// inService reports whether the node accepts jobs, now or once it is free or has booted.
func (n node) inService() bool {
	return slices.Contains([]string{"idle", "mix", "alloc", "comp", "plnd"}, strings.TrimRight(n.state, "~#%!+-"))
}

// Avoid returns the job's ExcNodeList with j.Here added. It fails if the job requires that node, or if the partition has no
// replacement for it: Slurm would then never start the job, even after the node is repaired. out is the output of Nodes.
func (r Record) Avoid(j jobhooks.Job, out string) (list string, ok bool) {
	required, err := r.nodeList("ReqNodeList")
	if err != nil || slices.Contains(required, j.Here) || r.field("Reservation") != "" {
		return "", false
	}
	excluded, err := r.nodeList("ExcNodeList")
	nodes := parseNodes(out)
	here := slices.IndexFunc(nodes, func(n node) bool { return n.name == j.Here })
	if err != nil || here < 0 {
		return "", false
	}
	if !slices.Contains(excluded, j.Here) {
		excluded = append(excluded, j.Here)
	}
	slices.Sort(excluded)
	usable := 0
	for _, n := range nodes {
		if !slices.Contains(excluded, n.name) && (slices.Contains(j.Hosts, n.name) || r.replaces(n, nodes[here])) {
			usable++
		}
	}
	return hostlist.Fold(excluded), len(j.Hosts) > 0 && usable >= len(j.Hosts)
}

func (r Record) nodeList(key string) ([]string, error) {
	if list := r.field(key); list != "" {
		return hostlist.ExpandAll(list)
	}
	return nil, nil
}

// replaces reports whether the job could use n instead of a node that it has. Features and generic resources must be
// the same if the job asks for any.
func (r Record) replaces(n, has node) bool {
	cpus := max(r.number("MinCPUsNode"), r.number("NumCPUs")/max(r.number("NumNodes"), 1))
	memory := max(mebibytes(r.field("MinMemoryNode")), mebibytes(r.field("MinMemoryCPU"))*cpus)
	wantsGres := slices.ContainsFunc([]string{"Job", "Node", "Socket", "Task"}, func(per string) bool {
		return strings.Contains(r.field("TresPer"+per), "gres")
	})
	return n.inService() && n.cpus >= min(cpus, has.cpus) && n.memory >= min(memory, has.memory) &&
		(r.field("Features") == "" || n.features == has.features) && (!wantsGres || n.gres == has.gres)
}

// mebibytes parses a size such as 500M or 1.50G. It returns 0 for anything else.
func mebibytes(size string) int {
	for i, unit := range []string{"M", "G", "T"} {
		if number, ok := strings.CutSuffix(size, unit); ok {
			n, _ := strconv.ParseFloat(number, 64)
			return int(n * float64(int(1)<<(10*i)))
		}
	}
	return 0
}
