package memnet_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/nettest"

	"github.com/muster-hpc/muster/internal/memnet"
)

const (
	mb = 1_000_000
	ms = time.Millisecond
)

func TestConnContract(t *testing.T) {
	nettest.TestConn(t, func() (a, b net.Conn, stop func(), err error) {
		a, b, err = memnet.New(memnet.Link{}).Connect(t.Context(), "a", "b")
		return a, b, func() { a.Close(); b.Close() }, err
	})
}

// A flow is a transfer on a new connection, with the time that it must take.
type flow struct {
	from, to string
	size     int
	want     time.Duration
}

// check runs the transfer. Its time may be off by 1 %, because connections take turns in whole segments.
func (f flow) check(t *testing.T, n *memnet.Network) {
	began, sent := time.Now(), make([]byte, f.size)
	rand.Read(sent)
	a, b, err := n.Connect(t.Context(), f.from, f.to)
	if err != nil {
		t.Error(err)
		return
	}
	go func() { a.Write(sent); a.Close() }()
	got, err := io.ReadAll(b)
	if err != nil || !bytes.Equal(got, sent) {
		t.Errorf("%v: received %d bytes that differ, %v", f, len(got), err)
	}
	if took := time.Since(began); (took - f.want).Abs() > f.want/100 {
		t.Errorf("%s to %s took %v, want %v", f.from, f.to, took, f.want)
	}
}

func TestTransferTimes(t *testing.T) {
	type links = map[string]memnet.Link
	for name, c := range map[string]struct {
		links links // the other hosts have 10 MB/s
		flows []flow
	}{
		"one flow":        {nil, []flow{{"a", "b", 2 * mb, 200 * ms}}},
		"within a host":   {nil, []flow{{"a", "a", 2 * mb, 0}}},
		"full duplex":     {nil, []flow{{"a", "b", 2 * mb, 200 * ms}, {"b", "a", 2 * mb, 200 * ms}}},
		"slow sender":     {links{"a": {Rate: mb}}, []flow{{"a", "b", mb, 1000 * ms}}},
		"slow receiver":   {links{"b": {Rate: mb}}, []flow{{"a", "b", mb, 1000 * ms}}},
		"shared sender":   {nil, []flow{{"a", "b", 2 * mb, 400 * ms}, {"a", "c", 4 * mb, 600 * ms}}},
		"shared receiver": {nil, []flow{{"b", "a", 2 * mb, 400 * ms}, {"c", "a", 4 * mb, 600 * ms}}},
		"a slow flow leaves the rest": {
			links{"b": {Rate: mb}}, []flow{{"a", "b", mb, 1000 * ms}, {"a", "c", 9 * mb, 1000 * ms}},
		},
		"a round trip to connect, and one way for the data": {
			links{"a": {Rate: 10 * mb, Latency: 30 * ms}, "b": {Latency: 20 * ms}}, []flow{{"a", "b", 2 * mb, (100 + 50 + 200) * ms}},
		},
		"limited connections add up": {
			links{"a": {Rate: 10 * mb, ConnRate: 2 * mb}}, slices.Repeat([]flow{{"a", "b", 2 * mb, 1000 * ms}}, 4),
		},
		"until they fill the link": {
			links{"a": {Rate: 10 * mb, ConnRate: 2 * mb}}, slices.Repeat([]flow{{"a", "b", 2 * mb, 1600 * ms}}, 8),
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := memnet.New(memnet.Link{Rate: 10 * mb})
				for host, link := range c.links {
					n.Host(host).SetLink(link)
				}
				var flows sync.WaitGroup
				for _, f := range c.flows {
					flows.Go(func() { f.check(t, n) })
				}
				flows.Wait()
			})
		})
	}
}

func TestRateChangesDuringTransfer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(memnet.Link{Rate: 2 * mb})
		time.AfterFunc(time.Second, func() { n.Host("b").SetLink(memnet.Link{Rate: mb}) })
		flow{"a", "b", 4 * mb, 3 * time.Second}.check(t, n)
	})
}

func TestPartitionDelaysOnlyWhatCrossesIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(memnet.Link{Rate: mb})
		var flows sync.WaitGroup
		flows.Go(func() { flow{"a", "c", 2 * mb, 7 * time.Second}.check(t, n) })
		flows.Go(func() { flow{"b", "a", 2 * mb, 2 * time.Second}.check(t, n) })
		time.Sleep(time.Second)
		time.AfterFunc(5*time.Second, n.Partition("a", "b"))
		flow{"d", "b", mb, 6 * time.Second}.check(t, n)
		flows.Wait()
	})
}

func TestLongPartitionResets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(memnet.Link{})
		a, b, _ := n.Connect(t.Context(), "a", "b")
		n.Partition("b")
		b.Close()
		began := time.Now()
		_, err := a.Read(make([]byte, 1))
		if !errors.Is(err, syscall.ECONNRESET) || time.Since(began) != memnet.ResetAfter {
			t.Errorf("read: %v after %v", err, time.Since(began))
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		_, _, err = n.Connect(ctx, "a", "b")
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("connect: %v", err)
		}
	})
}

func TestWriterWaitsForReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, _ := memnet.New(memnet.Link{Rate: mb, Latency: ms}).Connect(t.Context(), "a", "b")
		a.SetWriteDeadline(time.Now().Add(time.Minute))
		n, err := a.Write(make([]byte, mb))
		if !errors.Is(err, os.ErrDeadlineExceeded) || n > mb/2 {
			t.Errorf("without a reader: %d bytes, %v", n, err)
		}
		a.SetWriteDeadline(time.Time{})
		b.Close()
		_, err = a.Write(make([]byte, mb))
		if !errors.Is(err, syscall.EPIPE) {
			t.Errorf("after the reader has closed: %v", err)
		}
	})
}

func TestPackets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, began := memnet.New(memnet.Link{Latency: 5 * ms}), time.Now()
		var got []string
		stop, err := n.Host("b").ListenPackets("b:1", func(from net.Addr, packet []byte) {
			got = append(got, string(packet), from.String(), time.Since(began).String())
		})
		if err != nil {
			t.Fatal(err)
		}
		send := func(text string) {
			n.Host("a").SendPacket("a:1", "b:1", []byte(text))
			time.Sleep(time.Second)
		}
		heal := n.Partition("a")
		send("partitioned")
		heal()
		send("healed")
		stop()
		send("stopped")
		if want := []string{"healed", "a:1", "1.01s"}; !slices.Equal(got, want) {
			t.Errorf("received %q, want %q", got, want)
		}
	})
}
