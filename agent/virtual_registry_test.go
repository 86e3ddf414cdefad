package agent_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/muster-hpc/muster/internal/memnet"
)

// getMegabyte downloads from the world's registry with a plain HTTP client.
func (w *world) getMegabyte() error {
	request, err := http.NewRequest(http.MethodGet, fmt.Sprintf("http://%s/v2/test/image/blobs/%s", w.proxy.Addr, w.layers[0].Digest), nil)
	if err != nil {
		return err
	}
	request.Header.Set("Range", "bytes=0-999999")
	response, err := w.http.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	_, err = io.CopyN(io.Discard, response.Body, 1e6)
	return err
}

func TestVirtualRegistryTimes(t *testing.T) {
	for name, c := range map[string]struct {
		link         memnet.Link
		requests     int
		outage, want time.Duration
	}{
		"shared rate":        {link: memnet.Link{Rate: 2e6}, requests: 4, want: 2 * time.Second},
		"limit per response": {link: memnet.Link{Rate: 8e6, ConnRate: 1e6}, requests: 4, want: time.Second},
		"two round trips":    {link: memnet.Link{Rate: 1e6, Latency: time.Second / 4}, requests: 1, want: 2 * time.Second},
		"outage":             {link: memnet.Link{Rate: 1e6}, requests: 1, outage: 3 * time.Second, want: 4 * time.Second},
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			w := newWorld(t, 2<<20)
			w.links.Host(registryHost).SetLink(c.link)
			began := time.Now()
			var requests sync.WaitGroup
			for range c.requests {
				requests.Go(func() { w.must(w.getMegabyte()) })
			}
			time.Sleep(time.Second / 2)
			time.AfterFunc(c.outage, w.links.Partition(registryHost))
			requests.Wait()
			if took := time.Since(began); (took - c.want).Abs() > c.want/100 {
				t.Errorf("took %v, want %v", took, c.want)
			}
		})
	}
}

func TestVirtualRegistryRefusesWhileDown(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		w := newWorld(t, 2<<20)
		w.must(w.getMegabyte())
		w.must(w.proxy.Down())
		time.Sleep(time.Second)
		err := w.getMegabyte()
		if !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("while down: %v", err)
		}
		w.must(w.proxy.Up())
		w.must(w.getMegabyte())
	})
}
