// Package flux parses what Flux says about a job, and generates and checks Flux's configuration.
//
//	prolog        on each node, as root through the IMP or else as the instance owner: mounts the image, or fails the job
//	shell plug-in on each node, as the user: moves the tasks into the container (shell/muster.c)
//	epilog        on each node: releases the job's images
//	housekeeping  on each node: releases what a killed epilog left
//	watch         on one node: rejects invalid requests and prefetches, from the job manager's journal
//
// Hooks receive only a job ID, and get the jobspec and R with "flux job info". A prolog that exits with an error fails
// the job and drains the node; one that raises an exception and exits with 0 fails only the job. Flux cannot requeue, so
// transient failures are left to the job shell, which retries for longer.
//
// The watcher is not a jobtap plug-in because that would have to be built for each release, and a fault in it would end
// the whole instance.
//
// A job that is itself an instance (flux batch, flux alloc) stays on the host. Flux runs no hooks for the jobs inside it
// and passes no attributes down, so they inherit its options through the environment of its brokers.
package flux
