package mounts

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/internal/client"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/openfiles"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

// agentTimeout is how long a read waits for an unreachable agent: long enough for an upgrade.
const agentTimeout = 2 * time.Minute

// Config has the fields of agent.MountConf. Their names are part of the request's encoding.
type Config struct {
	Quota        int64
	AllowNetwork bool
	Log          *os.File `json:"-"`
	SELinux      string
}

// A request tells a mount's process what to serve.
type request struct {
	Agent        string            `json:"agent"` // the socket
	Job          string            `json:"job"`
	Image        string            `json:"image"` // name@digest
	Platform     string            `json:"platform,omitempty"`
	Layers       int               `json:"layers,omitempty"`
	Alone        bool              `json:"alone,omitempty"`
	Store        string            `json:"store"`
	Presentation tree.Presentation `json:"presentation"`
	Squashfs     bool              `json:"squashfs,omitempty"`
	RuntimeFiles bool              `json:"runtime_files,omitempty"`
	Resolved     []byte            `json:"resolved,omitempty"` // see packImage
	UseLog       string            `json:"use_log,omitempty"`  // see store.Options
	Config
}

// IsRequest reports whether a mount process's request is for Build.
func IsRequest(encoded []byte) bool {
	var q request
	return json.Unmarshal(encoded, &q) == nil && q.Store != "" && q.Job != ""
}

// Build is the mountd.Builder of staged mounts. It reads from the cache and asks the agent for missing bytes.
func Build(ctx context.Context, r mountd.Request) (*mountd.Source, error) {
	var q request
	if err := json.Unmarshal(r.Request, &q); err != nil {
		return nil, fmt.Errorf("request: %w", err)
	}
	st, err := store.Open(q.Store, store.Options{Quota: q.Quota, AllowNetwork: q.AllowNetwork, UseLog: q.UseLog, OnlyCaches: true})
	if err != nil {
		return nil, err
	}
	resolved, err := q.image(st)
	if err != nil {
		_ = st.Close()
		return nil, err
	}
	c, err := control.Dial(q.Agent)
	if err != nil {
		_ = st.Close()
		return nil, err
	}
	release := func() { _, _ = c.Close(), st.Close() }
	img, err := client.Open(ctx, resolved, client.AgentBlobs{Client: c, Image: q.Image, Job: q.Job}, image.Options{
		Store: st, Platform: q.Platform, Layers: q.Layers, Job: q.Job,
		Presentation: q.Presentation, Squashfs: q.Squashfs, Table: r.Table, Alone: q.Alone,
		RuntimeFiles: q.RuntimeFiles, AnyCommand: true, Patience: agentTimeout, Log: slog.Default(),
	})
	if err != nil {
		release()
		return nil, err
	}
	// Serving a copy of a shared directory needs file descriptors for every file. If that would exceed the open file limit, fail now, so
	// that the job reads the shared directory directly. Skip this check when resuming a mount, because programs are already using the
	// mount.
	if covered := len(img.Config().Originals); covered > 0 && r.Table == nil {
		err = openfiles.NewBudget().Take(len(img.Resolved.Layers), covered)
	}
	if err != nil {
		_ = img.Close()
		release()
		return nil, err
	}
	config := img.ServerConfig(image.ServerOptions{Metrics: true, AlwaysXattrs: !q.RuntimeFiles}) // containerd's mounts need the latter
	return &mountd.Source{
		Config: config, Table: img.TableFile(), State: []byte("{}"),
		Mount: lazyfs.MountOptions{Context: q.SELinux, AllowOther: os.Geteuid() == 0},
		Close: func() error { defer release(); return img.Close() },
		Serving: func(ctx context.Context, s *lazyfs.Server) {
			var wg sync.WaitGroup
			defer wg.Wait()
			wg.Go(func() { reportFirstRead(ctx, c, q.Job, s) })
			img.Guess(ctx, s)
		},
	}, nil
}

// reportFirstRead tells the agent when a program first reads from the mount. It polls less often as time passes.
func reportFirstRead(ctx context.Context, c *control.Client, job string, s *lazyfs.Server) {
	for began := time.Now(); s.Stats().Reads == 0; {
		if await.Sleep(ctx, min(max(50*time.Millisecond, time.Since(began)/100), 2*time.Second)) != nil {
			return
		}
	}
	seen := time.Now()
	for range 5 { // the agent may be restarting, or may not have written the record yet
		call, cancel := context.WithTimeout(ctx, 5*time.Second)
		err := c.FirstRead(call, control.FirstReadRequest{Job: job, Ago: time.Since(seen)})
		cancel()
		if err == nil || await.Sleep(ctx, 2*time.Second) != nil {
			return
		}
	}
}
