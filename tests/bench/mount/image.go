package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

const (
	files    = 8
	fileSize = 48 << 20 // bytes, that do not compress

	fillRate  = 10 << 20 // bytes per second that the registry gives a mount that fills,
	fillConns = 6        // over so many connections: what package fetch keeps for prefetches
)

// makeImage writes the image: data/0 and so on. It returns the digest of its layer.
func makeImage(layout string) (string, error) {
	entries := []images.Entry{images.Dir("data")}
	for i := range files {
		b := make([]byte, fileSize)
		rand.NewChaCha8([32]byte{byte(i)}).Read(b)
		entries = append(entries, images.File(fmt.Sprintf("data/%d", i), string(b)))
	}
	layer := images.Layer(entries...)
	return string(layer.Descriptor.Digest), images.WriteImage(layout, images.Image{Layers: []images.Blob{layer}})
}

// serveRegistry is the registry, in a process of its own. It says two addresses: that of one which answers at once and that of
// the same one behind a slow network.
func serveRegistry(args []string) error {
	h, err := registry.NewHandler(args[0], registry.Options{})
	if err != nil {
		return err
	}
	fast, err := registry.StartProxy(h)
	if err != nil {
		return err
	}
	defer fast.Close()
	slow, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer slow.Close()
	go http.Serve(paced{slow}, h)
	if _, err := registry.Push(context.Background(), fast.Addr+"/bench:latest", args[1], ""); err != nil {
		return err
	}
	if err := json.NewEncoder(os.Stdout).Encode(fast.Addr + " " + slow.Addr().String()); err != nil {
		return err
	}
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

// A paced listener has the kernel send what goes over its connections evenly, as a network brings it: a program that did so would itself take
// processor time from the loop.
type paced struct{ net.Listener }

func (l paced) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	raw, err := c.(*net.TCPConn).SyscallConn()
	if err == nil {
		err = raw.Control(func(fd uintptr) {
			err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_MAX_PACING_RATE, fillRate/fillConns)
		})
	}
	return c, err
}

// An order is the request of a mount that fills.
type order struct{ Ref, Store string }

// build makes the source of a mount that fetches its whole image in the background, beginning at once, as a start-up profile of
// everything would.
func build(ctx context.Context, r mountd.Request) (*mountd.Source, error) {
	var o order
	if err := json.Unmarshal(r.Request, &o); err != nil {
		return nil, err
	}
	c, err := origin.New(origin.Options{})
	if err != nil {
		return nil, err
	}
	ref, err := origin.ParseReference(o.Ref)
	if err != nil {
		return nil, err
	}
	repo, err := c.Repository(ref)
	if err != nil {
		return nil, err
	}
	st, err := store.Open(o.Store, store.Options{})
	if err != nil {
		return nil, err
	}
	img, err := image.Open(ctx, image.Options{Repo: repo, Store: st, Table: r.Table, Log: slog.Default()})
	if err != nil {
		return nil, err
	}
	all := lazyfs.Profile{}
	for i, l := range img.Config().Layers {
		all.Ranges = append(all.Ranges, lazyfs.ProfileRange{Layer: i, End: l.Ztoc.Span(l.Ztoc.NumSpans() - 1).Out.End})
	}
	return &mountd.Source{
		Config: img.Config(), Mount: lazyfs.MountOptions{Name: "bench", AllowOther: true}, Table: img.TableFile(), State: []byte("again"),
		Close:   func() error { return errors.Join(img.Close(), st.Close()) },
		Serving: func(ctx context.Context, s *lazyfs.Server) { s.Ahead(ctx, all) },
	}, nil
}

// download fetches the image's largest layer again and again at the same rate and throws it away: what the network and the
// registry cost by themselves.
func download(args []string) error {
	if err := json.NewEncoder(os.Stdout).Encode(""); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	go func() { io.Copy(io.Discard, os.Stdin); cancel() }()
	var wg sync.WaitGroup
	for range fillConns {
		wg.Go(func() {
			for ctx.Err() == nil {
				req, err := http.NewRequestWithContext(ctx, http.MethodGet, args[0], nil)
				if err != nil {
					return
				}
				resp, err := http.DefaultClient.Do(req)
				if err != nil {
					return
				}
				io.Copy(io.Discard, resp.Body)
				resp.Body.Close()
			}
		})
	}
	wg.Wait()
	return nil
}
