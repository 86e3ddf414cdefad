package lifecycle

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/await"
)

// MaxDelay limits how long a command waits, at its start or exit, for an operation that only benefits later jobs.
const MaxDelay = 2 * time.Second

// A Destination is a place to which an image's layer indexes and startup profile are published.
type Destination struct {
	Name     string
	Location origin.IndexLocation
	// IsDirectory is true if Location is a directory. Replacing an entry there is cheap, so the startup profile is rewritten as it grows. A
	// registry would keep every version, so it receives the profile only when the program pauses or ends.
	IsDirectory bool
	// IsOwn is true for one of the user's own directories, which also gets a copy of an attached index.
	IsOwn bool
	// Sources lists where to look for indexes that the user has built on other nodes. Those indexes are also published to Location.
	Sources []origin.IndexLocation
}

// publishing tracks the goroutines that Publish starts. Each destination has its own goroutine, so that a slow destination does not delay
// the others.
type publishing struct {
	cancel         context.CancelFunc
	writers        sync.WaitGroup
	all            []chan struct{} // for each destination, signals that the profile is due
	directories    []chan struct{} // those of directories
	final          chan struct{}   // closed by profileIsFinal
	profileIsFinal func()
}

// Publish writes the image's new layer indexes to the destinations. The startup profile follows later, in the background.
//
// Publish waits up to MaxDelay for the indexes to be written, because this process may be killed as soon as the container's program exits.
// Errors are only logged: at worst, later jobs start more slowly.
func (i *Image) Publish(destinations []Destination) {
	if len(destinations) == 0 {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	p := &publishing{cancel: cancel, final: make(chan struct{})}
	p.profileIsFinal = sync.OnceFunc(func() { close(p.final) })
	var indexes sync.WaitGroup
	for _, d := range destinations {
		publisher := i.Publisher(d.Name, d.Location)
		grown := make(chan struct{}, 1)
		p.all = append(p.all, grown)
		if d.IsDirectory {
			p.directories = append(p.directories, grown)
		}
		indexes.Add(1)
		p.writers.Go(func() {
			err := publisher.PutIndexes(ctx, d.Sources)
			indexes.Done()
			if err == nil && d.IsOwn {
				err = publisher.PutAttached(ctx)
			}
			if err == nil {
				err = p.putProfiles(ctx, publisher, grown)
			}
			if err != nil {
				slog.Debug("cannot publish an index or a startup profile", "image", i.Resolved.Ref, "to", d.Name, "cause", err)
			}
		})
	}
	i.publishing = p
	WaitBriefly(indexes.Wait)
}

// putProfiles publishes the cached profile immediately, again each time the profile grows, and once more when it is final.
func (p *publishing) putProfiles(ctx context.Context, publisher *image.Publisher, grown <-chan struct{}) error {
	for {
		if err := publisher.PutProfile(ctx); err != nil {
			return err
		}
		select {
		case <-grown:
		case <-p.final:
			return publisher.PutProfile(ctx)
		}
	}
}

func (p *publishing) profileGrew() {
	for _, grown := range p.directories {
		await.Poke(grown)
	}
}

func (p *publishing) readsPaused() {
	for _, grown := range p.all {
		await.Poke(grown)
	}
}

func (p *publishing) close() {
	p.profileIsFinal()
	WaitBriefly(p.writers.Wait)
	p.cancel()
	p.writers.Wait()
}

// WaitBriefly runs work in a goroutine, and waits at most MaxDelay for it. After a timeout, work keeps running.
func WaitBriefly(work func()) {
	ctx, done := context.WithCancel(context.Background())
	go func() {
		defer done()
		work()
	}()
	_ = await.Sleep(ctx, MaxDelay)
}
