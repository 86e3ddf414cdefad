package swarm

import (
	"context"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/panics"
)

// awaitFullDownload gets only the metadata of an image that is read on demand, and returns when a request needs all of it.
func (j *Job) awaitFullDownload(ctx context.Context) error {
	onDemand, replaced := j.Session.OnDemand()
	if !onDemand {
		return nil
	}
	during, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(replaced, cancel)()
	g, running := panics.WithContext(during)
	g.Go(func() error { return j.pacer.download(running) })
	g.Go(func() error {
		_, err := j.Until(running, func(control.HostState) bool { return !j.pacer.schedule().OnDemand })
		if err == nil {
			j.Session.SelectExact(false)
		}
		return err
	})
	err := g.Wait()
	if replaced.Err() != nil {
		return nil
	}
	return err
}
