// Package agent stages images together with a job's other nodes, and serves cached blobs to them.
//
// The work is done by a swarm (internal/swarm), in which any process can take part with Join. The per-node daemon, Agent,
// adds a control socket, mounts, gossip, a registry mirror and containerd's snapshotter (internal/daemon). OpenLeased
// opens an image through that daemon (internal/client).
//
// Mounts outlive the agent; reads that need it wait for up to two minutes.
package agent
