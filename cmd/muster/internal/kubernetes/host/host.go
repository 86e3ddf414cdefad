// Package host installs muster on a Kubernetes node, outside any pod, and removes it again.
//
// The agent is a systemd service that starts before containerd: in a pod, it could not serve the snapshotter that its
// own pod needs after a reboot. The node pod installs it, and records what containerd is to use. Everything else is
// the job of a second service (Watch), because it has to work while no pod can start:
//
//  1. It configures containerd as the record says, checks that containers can start, and repeats both when they cannot.
//  2. If that has not helped for Installation.FailOpenAfter, it returns containerd to its own snapshotter until muster
//     works again.
//  3. It reports the result to the pod (Status).
//  4. It removes everything once the chart is gone.
//
// The node pod holds the lock for as long as it runs, and the removal for one step at a time. Every step can be
// repeated after an interruption.
package host

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/google/renameio/v2"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/containerd"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
)

// Paths on the node.
const (
	stateDir   = "/etc/muster/kubernetes"
	KeysDir    = stateDir + "/keys"
	peersFile  = stateDir + "/peers"
	recordFile = stateDir + "/install.json"
	removeFile = stateDir + "/uninstall" // exists once the installation is to be removed
	runDir     = "/run/muster"
	AuthFile   = runDir + "/index-auth.json" // /run is in memory, so no password is written to the node's disk
	lockFile   = "/run/muster-kubernetes.lock"
	statusFile = "/run/muster-kubernetes.json"
	unitDir    = "/etc/systemd/system/"

	agentUnit = "muster-agent.service"
	watchUnit = "muster-kubernetes.service"
	sliceUnit = "muster.slice"
)

// An Installation describes muster on a node. It is stored there, for Watch.
type Installation struct {
	Version int `json:"version"`

	Namespace      string        `json:"namespace"` // of the node pod
	Dir            string        `json:"dir"`       // the program is Dir/bin/muster
	Store          string        `json:"store"`
	Mirror         string        `json:"mirror"`
	Snapshotter    bool          `json:"snapshotter"`
	Containerd     string        `json:"containerd"` // its configuration file
	ContainerdUnit string        `json:"containerdUnit"`
	UninstallAfter time.Duration `json:"uninstallAfter"` // without a node pod
	FailOpenAfter  time.Duration `json:"failOpenAfter"`  // without a working muster
	Node           string        `json:"node"`           // its name in Kubernetes
	Pod            string        `json:"pod"`            // the UID of the pod that wrote this, so that each new pod has the node checked
	Essential      []string      `json:"essential"`      // the images that must start without muster
	CertsDir       string        `json:"certsDir"`       // the agent's origin.certs-dir
	DiskLimit      int           `json:"diskLimit"`      // the agent's containerd.disk-limit
	Environment    []string      `json:"-"`              // of the agent, as NAME=VALUE

	// Kubelet's credential providers, which the agent runs too. After a reboot it starts before kubelet.
	ProviderConfig string `json:"-"`
	ProviderBinDir string `json:"-"`

	AuthFile string `json:"-"` // the value of agent.auth-file, if the pod provides credentials

	// Configured is set before containerd's configuration is first changed.
	Configured bool `json:"configured"`
}

const recordVersion = 1

func (in Installation) program() string { return filepath.Join(in.Dir, "bin", "muster") }

func (in Installation) snapshots() string { return filepath.Join(in.Store, "state", "containerd") }

func (in Installation) digest() string {
	b, _ := json.Marshal(in)
	return fmt.Sprintf("%x", sha256.Sum256(b))
}

// A Host is the node that this process runs on. It must be in the node's mount and PID namespaces.
type Host struct {
	Root       string // prefix of all paths; empty except in tests
	Run        func(ctx context.Context, program string, args ...string) error
	Containerd func(Installation) Containerd
	DiskOf     func(path string) (containerd.Disk, error)
}

// Local returns this node.
func Local() *Host {
	return &Host{Containerd: newContainerd, DiskOf: containerd.DiskOf, Run: func(ctx context.Context, program string, args ...string) error {
		_, err := install.Run(ctx, nil, program, args...)
		return err
	}}
}

func (h *Host) systemctl(ctx context.Context, args ...string) error {
	return h.Run(ctx, "systemctl", args...)
}

// record returns the stored installation. Its Version is 0 if there is none.
func (h *Host) record() (in Installation, err error) {
	text, err := install.ReadOptional(h.Root + recordFile)
	if text == "" {
		return in, err
	}
	if err := json.Unmarshal([]byte(text), &in); err != nil {
		return in, fmt.Errorf("%s: %w", recordFile, err)
	}
	if in.Version != recordVersion {
		return in, fmt.Errorf("%s has version %d, which this muster cannot read", recordFile, in.Version)
	}
	return in, nil
}

func (h *Host) writeRecord(in Installation) error {
	in.Version = recordVersion
	b, err := json.MarshalIndent(in, "", "  ")
	if err != nil {
		return err
	}
	return h.writeState(recordFile, string(b)+"\n")
}

func (h *Host) writeState(path, text string) error {
	if was, err := os.ReadFile(h.Root + path); err == nil && string(was) == text {
		return nil
	}
	if err := os.MkdirAll(h.Root+stateDir, 0o755); err != nil {
		return err
	}
	return renameio.WriteFile(h.Root+path, []byte(text), 0o644, renameio.WithTempDir(h.Root+stateDir))
}

// SetPeers replaces the addresses at which the agent looks for gossip members.
func (h *Host) SetPeers(lines string) error { return h.writeState(peersFile, lines+"\n") }

// SetCredentials replaces AuthFile, or removes it if text is empty.
func (h *Host) SetCredentials(text []byte) error {
	if len(text) == 0 {
		return os.RemoveAll(h.Root + AuthFile)
	}
	if err := os.MkdirAll(h.Root+runDir, 0o755); err != nil {
		return err
	}
	return renameio.WriteFile(h.Root+AuthFile, text, 0o600, renameio.WithTempDir(h.Root+runDir))
}

// ErrLocked means that a node pod is running, or that a removal is in progress.
var ErrLocked = errors.New("another process is managing muster on this node")

// Lock takes the right to change the installation, without waiting.
func (h *Host) Lock() (unlock func(), err error) {
	f, err := os.OpenFile(h.Root+lockFile, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		_ = f.Close()
		return nil, ErrLocked
	}
	// The previous holder may have deleted the file after it was opened here.
	locked, _ := f.Stat()
	if current, _ := os.Stat(f.Name()); !os.SameFile(locked, current) {
		_ = f.Close()
		return nil, ErrLocked
	}
	return func() { _, _ = os.Remove(f.Name()), f.Close() }, nil
}

func (h *Host) exists(path string) bool {
	_, err := os.Lstat(h.Root + path)
	return err == nil
}
