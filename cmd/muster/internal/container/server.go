package container

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"os/signal"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/cores"
)

// Tasks that are launched together on a node, for example by one srun, share their mounts through a server. The server is another process
// of this program. It mounts one of three things: an image for the ranks of muster run (ranks.go), an image for another container runtime
// (view.go), or shared directories (shared_server.go).
//
//  1. Each task calls attach. The first task starts the server, and the others connect to it.
//  2. The server calls serve, which mounts the images and sends a serverInfo to every task.
//  3. The server exits when no process uses its mounts any more.
//
// An image file or a directory may change after a server has mounted it. Later tasks then need a new server. For an image file, the file's
// version is part of the key that tasks use to find the server, so a change leads to a new server. Changes in a directory are not detected.
// Instead, the server stops accepting tasks once its mount could be stale; see the admit parameter of serve.

// serverInfo is what a server tells its tasks.
type serverInfo struct {
	runtime.View // View is the mount namespace that tasks enter. serveRanks leaves it zero, because each rank gets a clone of the mount.
	mountInfo    // mountInfo is set only by serveRanks.

	Served   []string // the shared directories that the server has mounted over their original paths
	Warnings []string // why the other shared directories could not be mounted
}

// attach connects to the server that handles the given request in this launch, and waits for the server's mounts. If there is no
// such server, attach starts this program with args, which must select a command that calls serve.
func attach(ctx context.Context, request string, args []string) (_ *runtime.Lease, info serverInfo, _ error) {
	env := launch.Environment(os.Environ())
	// Share a server only among tasks that were launched together. Other tasks may expect a tag to resolve to a newer image, or may outlive
	// the job in which the server runs.
	owner := os.Getpid()
	if env.IsTask() {
		owner = launch.LauncherPID()
	}
	mountNamespace, _ := os.Readlink("/proc/self/ns/mnt")
	key := fmt.Sprintln(env.Instance(owner), mountNamespace, request, env.Matching("MUSTER_*"))
	lease, err := runtime.Attach(ctx, key, append([]string{launch.ServerName(owner)}, args...))
	if err != nil {
		return nil, info, err
	}
	if err := json.Unmarshal(lease.Info, &info); err != nil {
		_, _ = lease.Release()
		return nil, info, err
	}
	return lease, info, nil
}

// An offer is what a server has mounted for its tasks.
type offer struct {
	session *runtime.Session
	mounts  []*mount
	info    serverInfo
}

// serve is the main function of a server. It calls open once to create the mounts, with a context that is canceled when all tasks have
// disconnected. If open fails, serve sends the error to the tasks, which print it. The admit callback decides whether a process may attach.
// Once admit returns false, the rejected process and all later processes use a new server.
func serve(admit func(pid int) bool, open func(context.Context) (offer, error)) error {
	surviveJobSignals()
	if launcher, ok := launch.ServerOf(os.Args[0]); ok && launch.Environment(os.Environ()).IsTask() {
		useCPUsOfStep(launcher)
	}
	tasks, ctx, err := runtime.AcceptRanksWhile(admit)
	if err != nil {
		return err
	}
	o, err := open(ctx)
	if err != nil {
		tasks.Fail(err)
		return nil
	}
	if o.info.View == (runtime.View{}) {
		tasks.Serve(o.session, func() []byte { return serverInfo{mountInfo: o.mounts[0].info()}.encode() })
	} else {
		tasks.Share(o.info.encode())
		err = o.session.Close()
		for _, m := range o.mounts {
			// Wait until the mount is no longer in use. A process that outlives its task, such as an Apptainer instance, may still use the
			// mount.
			<-m.served
		}
	}
	for _, m := range o.mounts {
		_, closeErr := m.close()
		err = errors.Join(err, closeErr)
	}
	return err
}

// surviveJobSignals discards the signals that a scheduler sends to all processes of a job, as main does with those that terminate. A
// server must keep running, because the tasks may read files while they handle such a signal.
func surviveJobSignals() {
	signal.Notify(make(chan os.Signal, 1), unix.SIGQUIT, unix.SIGPIPE, unix.SIGUSR1, unix.SIGUSR2)
}

func (i serverInfo) encode() []byte {
	// Encoding cannot fail, because the value has only strings and numbers.
	b, _ := json.Marshal(i)
	return b
}

// useCPUsOfStep lets the server process run on all CPUs of its job step. Otherwise the server would keep the CPU affinity of the rank
// that started it, and that rank may be busy-polling on its only core. This is an optimization, so errors are ignored.
func useCPUsOfStep(launcherPID int) {
	var launcher, task unix.CPUSet
	err := errors.Join(unix.SchedGetaffinity(launcherPID, &launcher), unix.SchedGetaffinity(0, &task))
	if err != nil {
		return
	}
	cpus := launch.Environment(os.Environ()).CPUsOfStep(launcher, task)
	threads, _ := os.ReadDir("/proc/self/task")
	for _, t := range threads {
		tid, _ := strconv.Atoi(t.Name())
		_ = unix.SchedSetaffinity(tid, &cpus)
	}
	cores.UseDefault(math.MaxInt)
}
