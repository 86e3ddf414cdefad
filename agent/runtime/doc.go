// Package runtime runs a command on a FUSE file system that the caller serves, in namespaces that leave nothing behind
// however either side exits.
//
// A Spec describes a container. Whoever runs in it, one function builds its root file system: buildRoot in root.go.
//
// # Running a command
//
// Two processes of the same program talk over a socket pair: the front, which called Start, and the stage.
//
//  1. The front starts the stage in new mount and PID namespaces. An ordinary user also gets a user namespace that maps
//     only their own IDs.
//  2. The stage mounts /proc, a private tmpfs and the FUSE file system, and sends the FUSE descriptor to the front.
//     Start returns, and the front serves the descriptor from then on.
//  3. RunSpec sends the Spec. The stage assembles the root file system: an overlay that writes to the tmpfs, /dev, /proc,
//     /sys, resolv.conf, hosts and the bind mounts, with every target resolved inside the new root. It runs the device
//     hooks, looks up the user and the program, and starts the chosen runtime.
//  4. The stage forwards signals, reaps children and reports the exit code. When it exits, the kernel removes every
//     process and mount in its namespaces. It also exits when the front dies. After a request to terminate, it first waits
//     for the command's children (commandgroup.go).
//
// Before Linux 6.6, an ordinary user's overlay writes to a temporary directory on disk instead: see scratch.
//
// The only other files created outside the tmpfs are records in /run of the standard streams' original permissions (streams.go). The
// host sees no mount. The command stays in the caller's cgroup, where the scheduler's limits apply. runc and crun see the cgroup file
// systems read-only, so that they create no cgroup.
//
// # Job control
//
// The shell knows only the front. The command shares the front's session and terminal, but has its own process group: in
// the front's, kill(0) would reach out of the PID namespace, and a shell in the container could not name its group.
// A job (jobcontrol.go) makes the two groups act as one:
//
//  1. While the shell has the job in the foreground, the front gives the terminal to the group that needs it. The kernel
//     signals a group that uses the terminal without having it. A change of the modes is announced first (modechanges.go).
//  2. Keyboard signals reach one group, and the front repeats them for the other. A groupWatcher reports those of the command's.
//  3. When the command has stopped, the front stops. When the front is continued, it continues the command.
//
// A command that runs as another user, or under runc or crun, is in a session of its own. If it is interactive, it gets a
// second terminal (terminal.go).
//
// # Ranks
//
// Shared-memory MPI transports address ranks by PID, and the kernel only lets them copy within one user namespace.
//
//  1. The first rank on a node starts an image server (Attach). That is a separate process, so that any rank can exit
//     without delay and without taking the mount from the others.
//  2. The server mounts the image once (StartShared). All servers of one launch use the same user namespace.
//  3. Each rank receives that namespace and a clone of the mount, and starts its own stage there (Lease.Start), in the
//     host's PID namespace. The command descends from its rank, so it keeps the rank's CPU binding, cgroup and open
//     files. The stage is a subreaper and kills what the command leaves running.
//  4. The server exits when the last rank disconnects.
//
// # Views
//
// A View is a copy of the host's mounts with the image added, in which another container program runs. An image server
// keeps it open while the processes that attached to it live. The mount itself ends with its last user. A View can
// instead have mounts that cover directories of the host.
//
// # Job steps
//
// Hold assembles a root file system from an existing mount, for a scheduler's plug-in to enter.
//
// # Runtimes
//
// Every runtime gets the same root file system, and starts this program in it as a helper (exec.go). The helper connects the
// standard streams (streams.go), changes to the command's user and executes the command unchanged.
// Root has Docker's default capabilities except CAP_MKNOD. An ordinary user has none and cannot gain any, except
// inside the user namespace of HoldOptions.RemapRoot.
//
// The namespaces keep the host clean. They do not contain a hostile program that root has started.
package runtime
