package agent_test

import (
	"context"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/fetch"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/seam"
)

// pausedSockets hold back what is written between two moments, and then deliver all of it, as a stopped process's socket does.
type pausedSockets struct {
	seam.Sockets
	from, until time.Time
	ended       <-chan struct{}
}

type pausedConn struct {
	net.Conn
	writes chan []byte
}

func (c pausedConn) Write(p []byte) (int, error) {
	c.writes <- slices.Clone(p)
	return len(p), nil
}

func (s pausedSockets) Dial(ctx context.Context, network, addr string) (net.Conn, error) {
	conn, err := s.Sockets.Dial(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	c := pausedConn{conn, make(chan []byte, 1000)}
	go func() {
		for {
			select {
			case p := <-c.writes:
				if time.Now().After(s.from) {
					time.Sleep(time.Until(s.until))
				}
				_, _ = conn.Write(p)
			case <-s.ended:
				return
			}
		}
	}()
	return c, nil
}

func TestReadsThatWaitForTheAgentAreCounted(t *testing.T) {
	const outage = 20 * time.Second
	for _, fault := range []string{"pause", "restart"} {
		runInVirtualTime(t, fault, func(t *testing.T) {
			w := newWorld(t, 6<<20)
			n := w.start("n0", nil)
			st, err := store.Open(filepath.Join(w.dir, "user"), store.Options{Quota: 1 << 30})
			w.must(err)
			defer st.Close()
			from := time.Now().Add(time.Minute)
			sockets := w.sockets(n.name)
			if fault == "pause" {
				sockets = pausedSockets{sockets, from, from.Add(outage), t.Context().Done()}
			}
			var mounts [3]*image.Image
			for i := range mounts {
				img, lease, err := agent.OpenLeased(seam.WithSockets(t.Context(), sockets), agent.LeaseOptions{
					Socket: filepath.Join(w.dir, n.name, "agent.sock"),
					Direct: func(origin.Image) (fetch.Origin, error) { return noRoute{}, nil },
				}, control.StageRequest{Job: "slurm-7", Image: w.image}, image.Options{Store: st})
				w.must(err)
				defer lease.Close()
				defer img.Close()
				mounts[i] = img
			}

			time.Sleep(time.Until(from))
			if fault == "restart" {
				n.stop()
			}
			var reading sync.WaitGroup
			for i, began := range []time.Duration{outage - time.Second, 0, 0} {
				reading.Go(func() {
					time.Sleep(began)
					for reported := time.Now(); time.Since(from) < outage; { // as a mount does whose reads are blocked
						time.Sleep(time.Until(reported.Add(time.Second)))
						added := time.Since(reported)
						reported = time.Now()
						mounts[i].Config().OnReadWait(added)
					}
				})
			}
			reading.Wait()
			if fault == "restart" {
				n = w.start("n0", nil)
			}
			time.Sleep(30 * time.Second)

			mounts[0].Config().OnReadWait(5 * time.Second)

			var reads, ofRenewal time.Duration
			w.must(n.client.Records(t.Context(), control.RecordsRequest{Job: "slurm-7"}, func(e control.RecordsEvent) {
				for _, h := range e.Hosts {
					for _, r := range h.Records {
						reads += r.Waits.Reads
						if r.Began.After(from) {
							ofRenewal += r.Waits.Reads
						}
					}
				}
			}))
			if fault == "restart" && ofRenewal != 5*time.Second {
				t.Errorf("the renewed stages have %v of the later 5 s", ofRenewal)
			}
			if want := outage + 5*time.Second; (reads - want).Abs() > want/10 {
				t.Errorf("reads have waited %v, and the records have %v", want, reads)
			}
		})
	}
}
