package container

import (
	"context"
	"fmt"
	"os"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/lazyfs"
)

// unmountTimeout is how long the server may take to notice that its mount is gone.
const unmountTimeout = 5 * time.Second

// A mount is an image that this process serves to a session.
type mount struct {
	session *runtime.Session // nil if it is another process's
	device  *os.File
	image   *lifecycle.Image
	server  *lazyfs.Server
	stop    context.CancelFunc
	served  chan struct{} // closed when the server has returned serveErr

	serveErr error
}

// mountInfo is what a run needs to know about its mount, which may be in another process.
type mountInfo struct {
	Config  origin.Config
	Summary image.Summary
	Stats   lazyfs.Stats
}

// openMount creates the namespaces and opens the image concurrently, and then starts serving.
func openMount(ctx context.Context, r Request, start func(context.Context) (*runtime.Session, error)) (*mount, error) {
	m := new(mount)
	g, opening := errgroup.WithContext(ctx)
	g.Go(func() (err error) {
		m.session, err = start(opening)
		return r.named(err)
	})
	g.Go(func() (err error) {
		m.image, err = r.Open(opening)
		return err
	})
	err := g.Wait()
	if err == nil {
		err = r.named(m.configure(r))
	}
	if err == nil {
		m.serve(m.session.Device())
		return m, nil
	}
	_ = m.session.Close()
	if m.image != nil {
		_ = m.image.Close()
	}
	return nil, err
}

func (m *mount) configure(r Request) (err error) {
	config := m.image.ServerConfig(image.ServerOptions{Command: true})
	if blobs, ok := config.Blobs.(cachedBlobs); ok && r.Fallback != nil {
		config.Blobs = &fallbackBlobs{cachedBlobs: blobs, layer: m.image.Resolved.Layers[0].Ref(), file: r.Fallback, onUse: r.OnFallback}
	}
	if config.Compat, err = lazyfs.ParseCompat(os.Getenv(lazyfs.CompatVariable)); err != nil {
		return input.Errorf("%v", err)
	}
	m.server, err = lazyfs.New(config)
	return err
}

func (m *mount) serve(device *os.File) {
	m.device = device
	ctx, stop := context.WithCancel(context.Background())
	m.stop, m.served = stop, make(chan struct{})
	go func() {
		defer close(m.served)
		m.serveErr = m.server.Serve(ctx, m.device)
		if m.serveErr != nil { // reads would wait forever
			_ = m.device.Close()
			_ = m.session.Close()
		}
	}()
	m.image.Mounted(m.server)
}

func (m *mount) info() mountInfo {
	return mountInfo{Config: m.image.Resolved.ConfigFile, Summary: m.image.Summary(), Stats: m.server.Stats()}
}

// close ends the session, which removes the mount and thereby stops the server. It returns the final statistics.
func (m *mount) close() (mountInfo, error) {
	defer m.image.Close()
	err := m.session.Close()
	select {
	case <-m.served:
		if m.serveErr != nil {
			err = fmt.Errorf("serving the image: %w", m.serveErr)
		}
	case <-time.After(unmountTimeout):
	}
	m.stop()
	_ = m.device.Close()
	return m.info(), err
}
