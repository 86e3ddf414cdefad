package container

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"os/signal"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/cores"
	"github.com/muster-hpc/muster/internal/hostpath"
)

func (p *plan) createRank(ctx context.Context) (container, error) {
	ref, err := origin.ParseReference(origin.PreferFile(p.Image, "")) // makes a path absolute
	if err != nil {
		return container{}, err
	}
	lease, info, err := p.attachCurrent(ctx, ref)
	if err != nil {
		return container{}, err
	}
	session, err := lease.Start(ctx, p.options)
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

// attachCurrent is attach, except that a task does not join the mount of an earlier version of a file or a directory.
func (p *plan) attachCurrent(ctx context.Context, ref origin.Reference) (*runtime.Lease, mountInfo, error) {
	path := ref.File
	if ref.Layout != "" {
		path = ref.Layout + "/index.json"
	}
	version, err := hostpath.VersionOf(path)
	if err != nil || !version.IsDir() { // an image in a registry has no path, and the server reports other errors
		return p.attach(ctx, ref, version.OnThisNode())
	}
	began := time.Now()
	lease, info, err := p.attach(ctx, ref, version.OnThisNode())
	if err != nil || began.Sub(info.Opened) <= hostpath.ListingTTL {
		return lease, info, err
	}
	_, _ = lease.Release() // its errors are those of other tasks
	return p.attach(ctx, ref, fmt.Sprintln(version.OnThisNode(), began.Truncate(hostpath.ListingTTL).Unix()))
}

// attach joins or starts the launch's server of one version of an image.
func (p *plan) attach(ctx context.Context, ref origin.Reference, version string) (_ *runtime.Lease, info mountInfo, _ error) {
	launcher := launch.LauncherPID()
	name := fmt.Sprintln(launch.Environment(os.Environ()).Instance(launcher), ref, version, p.OpenSettings, p.SELinux)
	lease, err := runtime.Attach(ctx, name, append([]string{launch.ServerName(launcher)}, os.Args[1:]...))
	if err != nil {
		return nil, info, err
	}
	if err := json.Unmarshal(lease.Info, &info); err != nil {
		_, _ = lease.Release()
		return nil, info, p.named(err)
	}
	return lease, info, nil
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
		return runtime.StartShared(ctx, options, launch.Environment(os.Environ()).Instance(launcher))
	})
	if err != nil {
		ranks.Fail(err) // they print it
		return nil
	}
	opened := time.Now()
	ranks.Serve(m.session, func() []byte {
		info := m.info()
		info.Opened = opened
		b, _ := json.Marshal(info) // only strings and numbers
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
	cores.UseDefault(math.MaxInt)
}
