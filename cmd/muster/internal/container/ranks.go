package container

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/signal"
	goruntime "runtime"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
)

// serverPrefix, followed by the launcher's PID, is the os.Args[0] of an image server.
const serverPrefix = "muster-image-server-"

func serverOf(arg0 string) (launcher int, ok bool) {
	pid, ok := strings.CutPrefix(arg0, serverPrefix)
	launcher, err := strconv.Atoi(pid)
	return launcher, ok && err == nil
}

// LaunchID is equal for the tasks of one launch on this node, and for their image servers.
func LaunchID() string {
	launcher, isServer := serverOf(os.Args[0])
	if !isServer {
		launcher = launcherPID()
	}
	return environment(os.Environ()).launchID(launcher)
}

func (p *plan) createRank(ctx context.Context) (container, error) {
	ref, err := origin.ParseReference(origin.PreferFile(p.Image, "")) // makes a path absolute
	if err != nil {
		return container{}, err
	}
	launcher := launcherPID()
	name := fmt.Sprintln(environment(os.Environ()).launchID(launcher), ref, p.OpenSettings, p.SELinux)
	lease, err := runtime.Attach(ctx, name, append([]string{serverPrefix + strconv.Itoa(launcher)}, os.Args[1:]...))
	if err != nil {
		return container{}, err
	}
	var info mountInfo
	var session *runtime.Session
	if err = json.Unmarshal(lease.Info, &info); err == nil {
		session, err = lease.Start(ctx, p.options)
	}
	if err != nil {
		_, _ = lease.Release()
		return container{}, p.named(err)
	}
	return container{session, info.Config, func() (final mountInfo, _ error) {
		closeErr := session.Close()
		encoded, err := lease.Release()
		err = cmp.Or(closeErr, err, json.Unmarshal(encoded, &final))
		return final, err
	}}, nil
}

// serveRanks is the image server. It runs until the last rank has left, and ignores signals to the whole job: ranks
// may still read the image while they handle one.
func serveRanks(r Request, launcher int) error {
	signal.Notify(make(chan os.Signal, 1), unix.SIGQUIT, unix.SIGPIPE)
	ranks, ctx, err := runtime.AcceptRanks()
	if err != nil {
		return err
	}
	useCPUsOf(launcher)
	m, err := openMount(ctx, r, func(ctx context.Context) (*runtime.Session, error) {
		options := runtime.Options{Name: r.Image, Context: r.SELinux}
		return runtime.StartShared(ctx, options, environment(os.Environ()).launchID(launcher))
	})
	if err != nil {
		ranks.Fail(err) // they print it
		return nil
	}
	ranks.Serve(m.session, func() []byte {
		b, _ := json.Marshal(m.info()) // only strings and numbers
		return b
	})
	_, err = m.close()
	return r.named(err)
}

// useCPUsOf replaces the CPU binding that this process inherited from one rank, which may be polling on its only core.
// It is an optimization, so errors are ignored.
func useCPUsOf(pid int) {
	var cpus unix.CPUSet
	if unix.SchedGetaffinity(pid, &cpus) != nil {
		return
	}
	threads, _ := os.ReadDir("/proc/self/task")
	for _, t := range threads {
		tid, _ := strconv.Atoi(t.Name())
		_ = unix.SchedSetaffinity(tid, &cpus)
	}
	goruntime.SetDefaultGOMAXPROCS()
}
