package slurm

import (
	"slices"
	"testing"
)

const nodesConf = `NodeName=a[1-2] CPUs=4 # NodeName=no
nodename=b[1-2] \
  NodeAddr=10.0.0.[7-8] NodeHostname=x[1-2]
NodeName=c NodeHostname="host-c"
NodeName=burst[1-1000] State=CLOUD
NodeName=DEFAULT State=future
NodeName=later
NodeName=d State=UNKNOWN
NodeName=broken[1- State=UNKNOWN
PartitionName=p Nodes=a[1-2]
`

func TestNodes(t *testing.T) {
	want := []Node{{"a1", "a1"}, {"a2", "a2"}, {"b1", "10.0.0.7"}, {"b2", "10.0.0.8"}, {"c", "host-c"}, {"d", "d"}}
	if got := (Cluster{Conf: nodesConf}).Nodes(); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func FuzzNodes(f *testing.F) {
	f.Add(nodesConf)
	f.Fuzz(func(t *testing.T, conf string) {
		for _, n := range (Cluster{Conf: conf}).Nodes() {
			if n.Name == "" || n.Addr == "" {
				t.Errorf("incomplete node %+v", n)
			}
		}
	})
}
