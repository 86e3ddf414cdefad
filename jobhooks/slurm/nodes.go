package slurm

import (
	"cmp"
	"strings"

	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

// A Node is a compute node of slurm.conf.
type Node struct {
	Name string
	Addr string // NodeAddr, else NodeHostname, else the name
}

// Nodes returns the nodes that are normally up, in the order of slurm.conf: all but cloud and future nodes. It skips
// lines that it cannot read.
func (c Cluster) Nodes() (all []Node) {
	defaultState := ""
	lines([]byte(c.Conf), func(line string) {
		if !strings.HasPrefix(strings.ToLower(line), "nodename") {
			return
		}
		values := map[string]string{"state": defaultState}
		for _, pair := range rePair.FindAllStringSubmatch(line, -1) {
			values[strings.ToLower(pair[1])] = pair[2] + pair[3]
		}
		if strings.EqualFold(values["nodename"], "default") {
			defaultState = values["state"]
			return
		}
		if state := strings.ToLower(values["state"]); state == "cloud" || state == "future" {
			return
		}
		names, _ := hostlist.ExpandAll(values["nodename"])
		addrs, _ := hostlist.ExpandAll(cmp.Or(values["nodeaddr"], values["nodehostname"]))
		if len(addrs) != len(names) {
			addrs = names
		}
		for i, name := range names {
			all = append(all, Node{name, addrs[i]})
		}
	})
	return all
}
