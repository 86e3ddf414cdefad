package agent_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// A villain is a host of the cluster that says it has everything, and gives other bytes; or says that it will have it, and never has.
type villain struct {
	lies  bool
	gave  *atomic.Int64
	asked *atomic.Int64 // how often a reader had it fetch something; may be nil
}

func (v villain) Open(context.Context, peer.Asker, ztoc.Digest) (peer.Blob, error) { return v, nil }
func (v villain) Have(ztoc.Range) bool                                             { return v.lies }
func (v villain) Promised(ztoc.Range) bool                                         { return true }
func (v villain) Watch(func(ztoc.Range)) func()                                    { return func() {} }
func (v villain) Close() error                                                     { return nil }

func (v villain) Bring(ztoc.Range) {
	if v.asked != nil {
		v.asked.Add(1)
	}
}

func (v villain) ReadAt(p []byte, off int64) error {
	v.gave.Add(int64(len(p)))
	copy(p, bytes.Repeat(fmt.Appendf(nil, "lie %d ", off), len(p)/5))
	return nil
}

// sums are the hashes of the pieces of a layer that it gives.
func (v villain) sums(size int64) (sums []byte) {
	p := make([]byte, ztoc.PieceSize)
	for off := int64(0); off < size; off += ztoc.PieceSize {
		p = p[:min(ztoc.PieceSize, size-off)]
		_ = v.ReadAt(p, off)
		sum := sha256.Sum256(p)
		sums = append(sums, sum[:]...)
	}
	return sums
}

// F26: of 64 hosts six lie or stall. The others have all of the image, which has left the origin once: on the first pull, when nobody can tell a wrong byte from
// a right one before all are here, and with an index. On two cores that takes minutes, so there are 20 on a first pull, and two, unless MUSTER_LONG is set (make
// e2e-long).
func TestF26ManyHosts(t *testing.T) {
	if os.Getenv("MUSTER_LONG") == "" {
		manyHosts(t, false, 20, map[int]bool{5: true, 17: false})
		return
	}
	for _, index := range []bool{false, true} {
		t.Run(fmt.Sprint("index ", index), func(t *testing.T) {
			manyHosts(t, index, 64, map[int]bool{5: true, 17: false, 23: true, 38: false, 44: true, 59: false})
		})
	}
}

func manyHosts(t *testing.T, index bool, n int, bad map[int]bool) {
	w := newWorld(t, 12<<20, 1<<20) // enough that who stalls is found out by what others bring
	if index {
		w.index()
		w.proxy.ResetLog()
	}
	var gave atomic.Int64
	var nodes []*node
	var names []string
	for i := range n {
		name := fmt.Sprintf("n%d", i)
		names = append(names, name)
		lies, isBad := bad[i]
		if !isBad {
			nodes = append(nodes, w.start(name, func(o *agent.Options) { o.Absent = time.Second }))
			continue
		}
		v := villain{lies: lies, gave: &gave}
		s := peer.NewServer(w.net.Host(name), v, peer.ServerOptions{})
		if lies { // and says that it is the truth
			peer.Handle(s, agent.Sums, func(context.Context, string, agent.SumsAsk) ([]byte, error) { return v.sums(w.layers[0].Size), nil })
		}
		if _, err := s.Listen(name + ":1"); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { s.Close() })
	}
	w.stage(nodes[0], n, func(q *control.StageRequest) {
		q.Timeout = 5 * time.Minute

		// Staging needs one of the job's three resolvers, and the bad hosts cannot resolve.
		for honest := false; !honest; {
			q.Job = rand.Text()
			for _, name := range planner.Resolver(agent.OrderID(q.Job, q.Image), names) {
				honest = honest || slices.ContainsFunc(nodes, func(x *node) bool { return x.name == name })
			}
		}
	})
	for _, x := range nodes {
		// Each says itself how it went: with all of them in one process the one that was asked may have lost sight of some.
		w.until(func() bool {
			s, err := x.client.Status(t.Context(), control.StatusRequest{})
			return err == nil && len(s.Jobs) == 1 && s.Jobs[0].State.Phase == control.PhaseDone
		})
		w.verify(x)
	}
	most := 1.03 + ztoc.PieceSize/float64(w.size) // and a piece that shows who lies
	if os.Getenv("MUSTER_LONG") == "" {
		most = 1.5 // beside other tests an honest host may look slow, and have its part fetched again
	}
	w.originBytes(most)
	if gave.Load() == 0 {
		t.Error("nobody believed a liar: nothing was tested")
	}
}

// A host that says it will bring what a reader waits for, and does not, keeps readers waiting once.
func TestReadersLeaveSilentHostsAlone(t *testing.T) {
	w := newWorld(t, 32<<20)
	w.proxy.SetRate(2 << 20)
	n1 := w.start("n1", func(o *agent.Options) { o.Ask = 100 * time.Millisecond })
	v := villain{asked: new(atomic.Int64)}
	s := peer.NewServer(w.net.Host("n0"), v, peer.ServerOptions{})
	if _, err := s.Listen("n0:1"); err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	ctx, cancel := context.WithCancel(t.Context())
	var staging sync.WaitGroup
	defer staging.Wait()
	defer cancel()
	staging.Go(func() {
		_, _ = n1.client.Stage(ctx, control.StageRequest{Image: w.image, Job: "7", Hosts: hosts(2), Ready: control.Complete, UID: -1, NoMount: true}, nil)
	})
	id := agent.OrderID("7", w.image)
	for off := w.layers[0].Size/2 - 1<<20; off > 0; off -= 1 << 20 { // its tree
		w.until(func() bool {
			b, err := n1.client.Read(t.Context(), control.ReadRequest{Job: id, Blob: w.layers[0], Range: ztoc.Range{Start: off, End: off + 4096}})
			if err != nil {
				return false // the plan is not there yet
			}
			defer b.Close()
			_, err = io.Copy(io.Discard, b)
			return err == nil
		})
	}
	if n := v.asked.Load(); n != 1 {
		t.Errorf("the silent host was asked %d times", n)
	}
}
