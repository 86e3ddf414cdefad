package main

import (
	"bufio"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/cluster/lab"
)

func agentCPU(nodes []*lab.Host) (total time.Duration) {
	for _, h := range nodes {
		cpu, _ := h.Usage()
		total += cpu
	}
	return total
}

// cpu compares the agents' CPU time for a complete image on four nodes with the least that such a transfer needs.
func (s *site) cpu() error {
	s.Origin.SetRate(0)
	s.Origin.SetConnRate(0)
	before := agentCPU(s.Hosts)
	if _, err := s.prologs("cpu", indexed, s.Hosts, control.Complete); err != nil {
		return err
	}
	agents := agentCPU(s.Hosts) - before
	reference, err := s.referenceCPU()
	gb := float64(s.image.size) * float64(len(s.Hosts)) / 1e9
	s.add("cpu: agents", agents.Seconds()/gb, "s/GB", 0)
	s.add("cpu: agents / (SHA-256 + TLS + write)", float64(agents)/float64(reference), "", 1.3)
	return err
}

// referenceCPU is the CPU time to send the image's size over TLS, hash it and write it to a file, once for each node.
func (s *site) referenceCPU() (time.Duration, error) {
	const buffer = 256 << 10
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		block := make([]byte, buffer)
		for left := s.image.size; left > 0; left -= buffer {
			if _, err := w.Write(block[:min(left, buffer)]); err != nil {
				return
			}
		}
	}))
	defer server.Close()
	before := ownCPU()
	_, err := slowest(s.Hosts, func(h *lab.Host) (time.Duration, error) {
		resp, err := server.Client().Get(server.URL)
		if err != nil {
			return 0, err
		}
		defer resp.Body.Close()
		f, err := os.Create(filepath.Join(h.Dir, "reference"))
		if err != nil {
			return 0, err
		}
		w := bufio.NewWriterSize(io.MultiWriter(f, sha256.New()), buffer)
		_, err = w.ReadFrom(resp.Body)
		return 0, errors.Join(err, w.Flush(), f.Close())
	})
	return ownCPU() - before, err
}

func ownCPU() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// interference measures fixed work on all cores beside a busy node that completes its image, then beside one that
// serves it. In the second case the receiver runs on the same cores, so its CPU time is subtracted.
func (s *site) interference() error {
	for i, name := range []string{"completes", "serves"} {
		nodes := s.Hosts[i : i+1]
		j, err := s.prologs(name, indexed, nodes, control.Mounted)
		if err == nil {
			err = s.tasks(j, true)
		}
		if err == nil {
			err = s.slowdown(name, s.Hosts[0], nodes[0])
		}
		if err == nil && i == 0 {
			_, err = s.prologs(name, indexed, nodes, control.Complete)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// slowdown compares the rate of fixed work with the agents running and stopped, in short alternating turns, because
// the machine's own speed drifts by more than the effect. A stopped agent's budget still fills, which overstates the
// effect by the ratio of the turns.
func (s *site) slowdown(name string, node, receiver *lab.Host) error {
	const (
		warmUp = 6 * time.Second // the start-up set is fetched outside the budget
		turns  = 24
	)
	turn := map[syscall.Signal]time.Duration{syscall.SIGSTOP: 100 * time.Millisecond, syscall.SIGCONT: 400 * time.Millisecond}
	var work atomic.Int64
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	for range runtime.NumCPU() {
		wg.Go(func() {
			for block := make([]byte, 256<<10); ctx.Err() == nil; work.Add(1) {
				sha256.Sum256(block)
			}
		})
	}
	time.Sleep(warmUp)
	before, _ := receiver.Counters()
	nodeCPU, _ := node.Usage()
	receiverCPU, _ := receiver.Usage()
	done, took := map[syscall.Signal]float64{}, map[syscall.Signal]float64{}
	for range turns {
		for _, sig := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGCONT} {
			for _, h := range s.Hosts {
				if err := h.Signal(sig); err != nil {
					return err
				}
			}
			began, from := time.Now(), work.Load()
			time.Sleep(turn[sig])
			done[sig] += float64(work.Load() - from)
			took[sig] += time.Since(began).Seconds()
		}
	}
	after, _ := receiver.Counters()
	running := took[syscall.SIGCONT]
	share := func(h *lab.Host, before time.Duration) float64 {
		cpu, _ := h.Usage()
		return 100 * (cpu - before).Seconds() / running / float64(runtime.NumCPU())
	}
	slower := 100 * (done[syscall.SIGSTOP]/took[syscall.SIGSTOP]/(done[syscall.SIGCONT]/running) - 1)
	if receiver != node {
		s.add("beside a node that "+name+": with the receiver, slower by", slower, "%", 0)
		slower -= share(receiver, receiverCPU)
	}
	s.add("beside a node that "+name+": slower by", slower, "%", 3)
	s.add("beside a node that "+name+": its agent's share of all cores", share(node, nodeCPU), "%", 0)
	s.add("beside a node that "+name+": transfer", float64(after-before)/1e6/running, "MB/s", 0)
	return nil
}
