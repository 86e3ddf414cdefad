// Package agent stages images together with a job's other nodes, and serves cached blobs to them. Any process can take
// part with Join. The per-node daemon, Agent, is built on the same core (swarm.go), and adds a control socket, mounts,
// gossip and a registry mirror. This package holds the job lifecycle and the wiring; the packages under internal do the
// work, and docs/design.md describes them.
//
// # Staging (stage.go)
//
//  1. A request arrives from the control socket, from another node of the job, as a plan that a peer already follows,
//     or as advance notice from the scheduler. Repeating a request joins the running operation (jobs.go).
//  2. One node resolves the image, and all compute the same plan (resolve).
//  3. Pieces flow down the plan's trees, and each layer is verified (transfer).
//  4. Meanwhile, missing layer indexes are built and relayed (indexer).
//  5. With all indexes present and the user's access checked (authz), the image is mounted (mounts).
//  6. The request is done at the readiness that it asked for. The agent that received it gathers the progress of all
//     nodes (gather.go).
//
// # Concurrency
//
// Each job has a goroutine, with download, indexing and verification in a group below it. Unstage and shutdown wait
// for it. Locks are taken in the order job.ending, swarm.mu, job.mu, and then those of the internal packages.
//
// Mounts outlive the agent; reads that need it wait for up to two minutes. If two requests have the same name but
// different nodes, the first one wins.
package agent
