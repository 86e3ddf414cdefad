package swarm

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/peer"
)

// permissionsOf lists the traits that TestScheduleOfEachKindOfJob does not cover.
func permissionsOf(t traits) string {
	var words []string
	add := func(word string, applies bool) {
		if applies {
			words = append(words, word)
		}
	}
	add("own", t.ofThisNode)
	add("reserves", t.reservesSpace)
	add("prestage-room", t.needsPrestageRoom)
	add("lists-image", t.listsImage)
	add("lists-files", t.listsFiles)
	add("keeps-plan", t.keepsReusePlan)
	add("publishes", t.publishes)
	add("renews", t.renewsCredentials)
	add("unchecked", t.skipsAccessChecks)
	return strings.Join(words, " ")
}

func TestTraitsOfEachKindOfJob(t *testing.T) {
	one, two := make([]peer.Host, 1), make([]peer.Host, 2)
	daemon, member, containerd := daemonOwner{}, noOwner{}, resolve.ContainerdJob
	for _, c := range []struct {
		request resolve.Request
		owner   Owner
		want    string
	}{
		{resolve.Request{Job: "1", UID: 1000, Hosts: one}, daemon, "own reserves publishes"},
		{resolve.Request{Job: "1", Hosts: one}, daemon, "own reserves publishes unchecked"},
		{resolve.Request{Job: "1", UID: 1000, NoMount: true, Leased: true}, daemon, "own reserves lists-image lists-files publishes"},
		{resolve.Request{Job: "1", UID: 1000, NoMount: true}, member, "own reserves lists-image lists-files"},
		{resolve.Request{Job: "1", UID: 1000, NoMount: true, Delegation: "x"}, daemon, "lists-image publishes"},
		{resolve.Request{Job: prestageJob, Hosts: one, NoMount: true}, daemon, "own reserves prestage-room lists-image lists-files publishes renews unchecked"},
		{resolve.Request{Job: prestageJob, UID: 1000, Hosts: one}, daemon, "own reserves prestage-room publishes"},
		{resolve.Request{Job: containerd, Hosts: one}, daemon, "own reserves publishes renews"},
		{resolve.Request{Job: containerd, Hosts: one, Layers: 2}, daemon, "own reserves renews"},
		{resolve.Request{Job: containerd, Hosts: one, Pulled: true}, daemon, "own reserves keeps-plan publishes renews unchecked"},
		{resolve.Request{Job: containerd, Hosts: two}, daemon, "own reserves publishes"},
		{resolve.Request{Job: containerd, UID: 1000, Hosts: one}, daemon, "own reserves publishes"},
	} {
		if got := permissionsOf(traitsOf(c.request, c.owner)); got != c.want {
			t.Errorf("%+v: got %q, want %q", c.request, got, c.want)
		}
	}
}
