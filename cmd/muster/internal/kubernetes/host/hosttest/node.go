// Package hosttest is a node in a temporary directory, with stand-ins for systemd and containerd.
package hosttest

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/host"
)

// Installation has the chart's default values.
var Installation = host.Installation{
	Namespace: "muster", Dir: "/opt/muster", Store: "/var/lib/muster", Mirror: "127.0.0.1:746", Snapshotter: true,
	Containerd: "/etc/containerd/config.toml", ContainerdUnit: "containerd.service", UninstallAfter: time.Hour,
}

// A Node records the commands that it is given. An agent whose program is "broken" does not start.
type Node struct {
	*host.Host
	UsesMuster, Sandbox atomic.Bool
	Users, Queries      atomic.Int32 // containers on muster's mounts; calls of HasPod and Undo

	mu       sync.Mutex
	commands []string
}

// New returns a node without muster.
func New(t testing.TB) *Node {
	n := &Node{}
	n.Host = &host.Host{Root: t.TempDir(), Run: n.run, Containerd: func(host.Installation) host.Containerd { return containerd{n} }}
	if err := os.MkdirAll(n.Root+"/run/systemd/system", 0o755); err != nil {
		t.Fatal(err)
	}
	return n
}

func (n *Node) run(_ context.Context, program string, args ...string) error {
	command := filepath.Base(program) + " " + strings.Join(args, " ")
	n.mu.Lock()
	defer n.mu.Unlock()
	n.commands = append(n.commands, command)
	if command == "systemctl restart muster-agent.service" && n.Read("/opt/muster/bin/muster") == "broken" {
		return errors.New("job failed")
	}
	return nil
}

// Count returns how often a command has run.
func (n *Node) Count(command string) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return strings.Count(strings.Join(n.commands, "\n")+"\n", command+"\n")
}

// Read returns the text of a file, or nothing.
func (n *Node) Read(path string) string {
	b, _ := os.ReadFile(n.Root + path)
	return string(b)
}

// Files lists the files and directories whose path contains a text.
func (n *Node) Files(containing string) (paths []string) {
	_ = fs.WalkDir(os.DirFS(n.Root), ".", func(path string, _ fs.DirEntry, _ error) error {
		if strings.Contains(path, containing) {
			paths = append(paths, "/"+path)
		}
		return nil
	})
	return paths
}

type containerd struct{ *Node }

func (c containerd) Install(context.Context) error { c.UsesMuster.Store(true); return nil }

func (c containerd) Check(context.Context) error {
	if !c.UsesMuster.Load() {
		return errors.New("containerd does not use muster")
	}
	return nil
}

func (c containerd) Undo(context.Context) (int, error) {
	c.Queries.Add(1)
	c.UsesMuster.Store(false)
	return int(c.Users.Load()), nil
}

func (c containerd) HasPod(context.Context, map[string]string) (bool, error) {
	c.Queries.Add(1)
	return c.Sandbox.Load(), nil
}
