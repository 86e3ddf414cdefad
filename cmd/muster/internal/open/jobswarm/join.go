// Package jobswarm lets the tasks of one job share a pull without any daemon. Each node derives the same ports and keys
// from the job's node list and a secret in the user's home directory, so they need no shared file for the job.
package jobswarm

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/peer"
)

const (
	// The ports lie below the kernel's range for outgoing connections.
	firstPort, ports = 20000, 12000

	// peerWait is how long a node waits for the others to listen. One that comes later may pull for itself.
	peerWait = 5 * time.Second
	// peersAwaited limits that wait to the first nodes of a large job.
	peersAwaited = 16
	dialInterval = 25 * time.Millisecond
)

// Join opens an image together with the launch's other nodes, which make the same call with the same group. It sets the
// member's name, address and network. Close the image before calling leave.
func Join(
	ctx context.Context, l launch.Launch, group string, member agent.MemberOptions, q control.StageRequest, o image.Options,
) (img *image.Image, leave func(), _ error) {
	secret, err := Secret()
	if err != nil {
		return nil, nil, err
	}
	id, err := peer.DeriveIdentity(secret, group, l.Self)
	if err != nil {
		return nil, nil, err
	}
	member.Name, member.Listen, member.Network = l.Self, ":"+port(group, l.Self), peer.NewTCP(id, peer.TCPOptions{})
	m, err := agent.Join(member)
	if err != nil {
		return nil, nil, err
	}
	var others []string
	q.Ready = control.Mounted
	for _, node := range l.Nodes {
		addr := net.JoinHostPort(node, port(group, node))
		q.Hosts = append(q.Hosts, node+"="+addr)
		if node != l.Self && len(others) < peersAwaited {
			others = append(others, addr)
		}
	}
	if err = awaitPeers(ctx, others); err == nil {
		img, err = m.Open(ctx, q, o)
	}
	if err != nil {
		m.Close()
		return nil, nil, err
	}
	var saving sync.WaitGroup
	saving.Go(func() { saveRecords(l, m.Records()) }) // the scheduler may kill this process before it is closed
	return img, func() {
		saving.Wait()
		saveRecords(l, m.Records())
		m.Close()
	}, nil
}

// port differs between nodes, because several may be one machine.
func port(group, node string) string {
	sum := sha256.Sum256([]byte(group + " " + node))
	return strconv.Itoa(firstPort + int(binary.BigEndian.Uint32(sum[:])%ports))
}

// awaitPeers waits until all addresses accept connections, for at most peerWait. It fails if none does.
func awaitPeers(ctx context.Context, addrs []string) error {
	ctx, cancel := context.WithTimeout(ctx, peerWait)
	defer cancel()
	var wg sync.WaitGroup
	var reached atomic.Bool
	for _, addr := range addrs {
		wg.Go(func() {
			for ctx.Err() == nil {
				if c, err := new(net.Dialer).DialContext(ctx, "tcp", addr); err == nil {
					_ = c.Close()
					reached.Store(true)
					return
				}
				time.Sleep(dialInterval)
			}
		})
	}
	wg.Wait()
	if !reached.Load() {
		return errors.New("no other node of the job can be reached")
	}
	return nil
}
