// Package runtime runs a command on a FUSE file system that the caller serves, in namespaces that leave nothing behind
// however either side exits.
//
// A Spec describes a container. Whoever runs in it, one function builds its root file system: buildRoot in root.go.
//
// # Running a command
//
// Three processes of the same program talk over socket pairs: the front, which called Start, the stage and an image server.
//
//  1. The front starts the stage in a new mount namespace. An ordinary user also gets a user namespace that maps only their
//     own IDs, and Options.PrivatePIDs adds a PID namespace.
//  2. The stage mounts a private tmpfs and the FUSE file system, and sends the FUSE descriptor to the front, which hands it to
//     the Server.
//  3. RunSpec sends the Spec. The stage assembles the root file system: an overlay that writes to the tmpfs, /dev, /proc,
//     /sys, resolv.conf, hosts and the bind mounts, with every target resolved inside the new root. It runs the device
//     hooks, looks up the user and the program, and starts the command as its child (launch.go).
//  4. The stage reports the command's exit code, and the front exits. If the command has left processes, the stage and the server
//     close the caller's descriptors and stay until the last one has exited. The kernel then removes the mounts.
//  5. If the front dies before the command has exited, the stage kills all its descendants.
//
// Before Linux 6.6, an ordinary user's overlay writes to a temporary directory on disk instead: see scratch.
//
// The only other files created outside the tmpfs are records in /run of the standard streams' original permissions (streams.go). The
// host sees no mount. The command stays in the caller's cgroup, where the scheduler's limits apply.
//
// # Job control
//
// The front, the stage and the command are in the caller's process group, so the kernel stops, continues and interrupts them together.
// A signal for the front alone is forwarded (relay.go). The server leaves the session once it has opened the image.
//
// A command that runs as another user must not have the caller's terminal. It gets a session of its own and, if it is interactive, a
// second terminal (terminal.go). The front then forwards every signal, and stops when the command has.
//
// # Ranks
//
// Shared-memory MPI transports address ranks by PID, and the kernel only lets them copy within one user namespace.
//
//  1. The first rank on a node starts an image server (Attach). That is a separate process, so that any rank can exit
//     without delay and without taking the mount from the others.
//  2. The server mounts the image once (StartShared). All servers of one launch use the same user namespace.
//  3. Each rank receives that namespace and a clone of the mount, and starts its own stage there (Lease.Start), in the
//     host's PID namespace. The command descends from its rank, so it keeps the rank's CPU binding, cgroup and open files.
//  4. The server exits when the last rank has disconnected, and the processes that the ranks have left have exited.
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
// # Privileges
//
// Root has Docker's default capabilities except CAP_MKNOD, and Docker's masked and read-only kernel files. An ordinary user has
// no capabilities and cannot gain any, except inside the user namespace of HoldOptions.RemapRoot.
//
// The namespaces keep the host clean. They do not contain a hostile program that root has started.
package runtime
