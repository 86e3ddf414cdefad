// Package routes checks that every way of running an image (a route) gives the same guarantees (promises). Its only test,
// TestPromises, is a table of promises and routes.
//
//  1. A row of the table is a promise (promises_test.go). Each promise is one function that works for any route.
//  2. A column is a route (routes_test.go) on one node or on several, with or without agents. A route defines only how
//     a user starts a program.
//  3. A cell runs one promise in one column. Each cell has its own user account and images, so cells can run in parallel on a
//     few shared sites. A site is a cluster with a real Slurm, Flux or containerd, on which muster has its default settings.
//     Its nodes appear to have 64 cores, and their caches already hold many images (used_node_test.go).
//  4. A promise submits jobs and starts steps in them. Each task of a step is a shell that takes its commands from the
//     test, so the promise decides when a task reads a file and when the task exits. When a step ends, the test kills the
//     processes that the step has left, as a scheduler with cgroups does.
//  5. A cell that does not apply gives its reason. With -v, the test ends by printing the table.
//
// To run one row or one column:
//
//	go run ./tests/gate -run 'TestPromises/one_copy' ./tests/cluster/routes
//	go run ./tests/gate -run 'TestPromises//^wrapper,2_nodes,no_agents' ./tests/cluster/routes
//
// The cells assert on bytes and counts. Some wait for a few seconds to see that nothing happens, so they can miss a
// fault on a slow machine.
package routes
