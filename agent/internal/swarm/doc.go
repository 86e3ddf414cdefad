// Package swarm is a node's table of jobs, and the life of each. A job ends with an indexed image that its user may read;
// what becomes of that is up to the swarm's Owner. The packages below this one do the work, and docs/internals/design.md describes them.
//
// # Staging (stage.go)
//
//  1. A request arrives from the control socket, from another node of the job, as a plan that a peer already follows,
//     or as advance notice from the scheduler. Repeating a request joins the running operation (table.go, admission.go).
//  2. One node resolves the image, and all compute the same plan (resolve).
//  3. Pieces flow down the plan's trees, and each layer is verified (transfer).
//  4. Meanwhile, missing layer indexes are built and relayed (indexer).
//  5. With all indexes present and the user's access checked (authz), the job's Consumer gets the image.
//  6. The request is done at the readiness that it asked for. The agent that received it gathers the progress of all
//     nodes (gather.go).
//
// # Kinds of job
//
// Every kind of job follows the sequence above: a scheduler's job, a lease, a request from containerd, prestaging, and seeding
// for a job on other nodes. traitsOf decides what a job may do (traits.go), and policy.ScheduleOf decides when the job's
// background work runs (pacer.go).
//
// A job's owner is who will end it (admission.go). A job that nobody needs any more gives way when space is short (reclaim.go).
//
// # Concurrency
//
// Each job has a goroutine, with download, indexing and verification in a group below it. Unstage and shutdown wait
// for it. Locks are taken in the order Job.ending, Swarm.mu, request.mu, and then those of other packages.
//
// If two requests have the same name but different nodes, the first one wins.
package swarm
