// Package mountd runs and supervises the processes that serve a mount.
//
// A mount outlives the command that created it, so it has two processes of its own, which run this same executable:
//
//   - The parent is small. It mounts, watches the mount and the server, and restarts the server if it dies.
//   - The server opens the image through the caller's Builder and answers FUSE requests. It restarts the parent if that
//     dies.
//
// Both hold the mount's descriptor set (fdSet): /dev/fuse, the table file, the shared memory for requests
// (lazyfs.Slots), and the mount state. The state (mountState) records the INIT handshake and the Builder's input and
// output. A Keeper, which is a supervisor in another process, may hold the descriptors too.
//
// Start creates a mount in four steps:
//
//  1. The command starts the parent in a new session, and the parent starts the server. Prepare does this early, before
//     the image is known.
//  2. The command sends the request over a socket to the parent, which forwards it. The server runs the Builder, so
//     slow or fallible work happens before anything is mounted.
//  3. The server sends "built" with the table file's descriptor. The parent mounts, answers the kernel's INIT and sends
//     the descriptor set. The server starts serving.
//  4. The parent stats the root directory through the mount, and Start returns once that succeeds. After any earlier
//     failure the parent unmounts, and Start returns the error with the exit code that the failing process chose.
//
// A mount ends in one of these ways:
//
//   - It is unmounted. The device reports that, the server exits, and then the parent. After a lazy unmount, remaining
//     users are served for Options.Linger. Then the connection is aborted, so that no process is left behind.
//   - The parent receives SIGTERM and unmounts.
//   - The process that holds a Tie exits for any reason, and the parent unmounts.
//   - The command exits before the mount is ready. The parent sees its socket close, unmounts and exits.
//   - The processes are in a crash loop (crashloop.go). The survivor aborts the connection so that waiting readers get
//     an error, unmounts, and logs the reason.
//
// Once the mount is ready, it recovers from failures as follows:
//
//   - If the server dies, the parent starts another. That one receives the descriptor set and answers the requests left
//     in the slots, so none is lost on any kernel. It takes all limits from the stored INIT, not from its own defaults.
//   - If the parent dies, the server keeps serving and starts another.
//   - If both die at once, a Keeper starts a parent, which starts a server. Without a Keeper, the last descriptor of
//     the device is closed and the kernel ends the connection. A dead mount remains, which "muster umount" removes.
//   - If the Keeper dies, the mount is unaffected. The next Keeper requests the descriptors again.
//   - If all three die and systemd runs the Keeper, systemd passes the descriptors to the next Keeper (fdstore.go).
//   - If no parent can be started, the server retries for adoptWait (30 s). It then unmounts and serves remaining users
//     for Options.Linger.
//   - If no working server can be started, by the parent or through a Keeper, the mount is aborted after five attempts,
//     which take about a second.
//
// Upgrade replaces the executable of a running mount:
//
//  1. A client sends the new executable's descriptor to the mount's control socket.
//  2. The parent starts it as a standby parent, with the descriptor set. That starts a standby server, which builds
//     from the same table. If either cannot read the mount's state, both exit and the client gets the reason. The old
//     processes are unaffected.
//  3. The old parent kills its server, waits for it to exit, and tells the new parent to take over. As after a crash,
//     the new server answers the requests in the slots. The old parent exits.
//
// If a process dies during an upgrade, one side continues. That is the new parent if the old server is dead. Otherwise
// it is the old server, which restarts a parent of its own version if needed.
//
// The parent has one goroutine that makes all decisions. The others wait for the server, the mount table or control
// clients, and send it events. The server runs the goroutines of package lazyfs and one that listens to the parent.
// When the mount is idle, all of them block in the kernel without a timer.
//
// A server's profile and warm file may be lost if it is killed. The control socket cannot be reached from another
// network namespace. Running the muster executable from a muster mount is not supported.
package mountd
