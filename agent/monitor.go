package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/daemon/monitor"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/requeues"
	"github.com/muster-hpc/muster/lazyfs"
)

func (a *Agent) newMonitor() *monitor.Monitor {
	cfg := monitor.Config{Node: a.swarm.Node, Version: a.o.Version, Store: a.o.Store, Fault: a.fault, Load: func() monitor.Load {
		jobs, failed := map[string]bool{}, map[string]bool{} // by name: a job may have several images
		for _, j := range a.swarm.Jobs() {
			name := j.Request().Job
			jobs[name] = true
			if j.Progress.State().Phase == control.PhaseFailed {
				failed[name] = true
			}
		}
		return monitor.Load{
			Jobs: len(jobs), Failed: len(failed), Draining: a.swarm.Draining(), Shortage: a.swarm.Shortage(), PolicyFailed: a.swarm.PolicyFailed(),
			HasPolicy: a.o.PolicyName != nil && a.o.PolicyName() != "",
		}
	}}
	cfg.LastSeen = a.swarm.History.LastSeen
	if a.o.Identity != nil {
		cfg.Certificate = a.o.Identity
	}
	cfg.MissedRequeues = func() int { return requeues.Take(a.o.Socket) }
	return monitor.New(cfg)
}

// fault returns why this node cannot stage any image now, or nil. A registry outage is not the node's fault.
func (a *Agent) fault() *control.Error {
	if a.swarm.Draining() {
		return &control.Error{Text: "draining", Code: a.o.ExitCode(control.ErrNoAgent)}
	}
	err := a.o.Store.Health()
	if errors.Is(err, store.ErrNoSpace) && a.swarm.CanFreeSpace() {
		err = a.o.Store.CheckCapacity()
	}
	if err == nil && a.o.Mounts != "" {
		err = cmp.Or(lazyfs.CheckFUSE(), a.checkRoomForMounts())
	}
	if err == nil && a.o.CheckPolicy != nil {
		err = a.o.CheckPolicy()
	}
	if err != nil {
		return &control.Error{Text: err.Error(), Code: a.o.ExitCode(err)}
	}
	return nil
}

// checkRoomForMounts fails if the mounts' records have a full file system of their own, such as /run, where eviction frees nothing.
func (a *Agent) checkRoomForMounts() error {
	var mounts, cache unix.Stat_t
	var disk unix.Statfs_t
	dir := a.o.Mounts
	for isMissing(dir) && dir != filepath.Dir(dir) { // the first mount creates it
		dir = filepath.Dir(dir)
	}
	err := errors.Join(unix.Stat(dir, &mounts), unix.Stat(a.o.Store.Dir(), &cache), unix.Statfs(dir, &disk))
	if err == nil && mounts.Dev != cache.Dev && disk.Blocks > 0 && disk.Bfree == 0 {
		return fmt.Errorf("%s: %w; free some space on its file system", a.o.Mounts, unix.ENOSPC)
	}
	return nil
}

func isMissing(path string) bool { return errors.Is(unix.Access(path, unix.F_OK), unix.ENOENT) }

// CountRequest adds a registry request to the metrics. Use it as origin.Options.OnRequest.
func (a *Agent) CountRequest(r origin.Request) {
	a.monitor.CountRequest(r.Status)
	leadsOn := r.Status/100 == 3 || r.Status == http.StatusUnauthorized // the next request decides
	if !leadsOn && !r.Mirror && !errors.Is(r.Err, context.Canceled) {   // the registry stands in for a failing mirror
		brokeOff := r.Kind == origin.KindBlob && r.Status < http.StatusMultipleChoices && r.Err != nil
		isGarbled := r.Kind == origin.KindManifest && r.Err != nil && !errors.Is(r.Err, origin.ErrUnsupported) // as by a maintenance page
		a.monitor.CountOutcome(brokeOff || isGarbled || r.Status == 0 || r.Status >= http.StatusInternalServerError)
	}
}

// SetConfigProblem shows in the status and metrics why the configuration is not fully in effect. Empty text clears it.
func (a *Agent) SetConfigProblem(text string) { a.monitor.SetConfigProblem(text) }
