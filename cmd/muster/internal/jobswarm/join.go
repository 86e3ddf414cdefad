package jobswarm

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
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

// Open opens an image together with the launch's other nodes, which make the same call. It sets the name, address and
// network of member, and the job and nodes of q. Close the image before the Member.
//
// instance tells this launch from others on this node. Only its first call for an image succeeds.
func (l *Launch) Open(
	ctx context.Context, instance string, member agent.MemberOptions, q control.StageRequest, o image.Options,
) (*image.Image, *agent.Member, error) {
	secret, err := Secret()
	if err != nil {
		return nil, nil, err
	}
	group := fmt.Sprintf("%d %q %q %q %q", os.Geteuid(), l.Job, l.Step, q.Image, q.Platform)
	if ref, err := origin.ParseReference(q.Image); err == nil && ref.File != "" {
		info, err := os.Stat(ref.File)
		if err != nil {
			return nil, nil, err
		}
		group += fmt.Sprint(" ", info.Size(), " ", info.ModTime().Unix()) // nodes may see different files at one path
	}
	if !firstUse(member.Store, group+" "+instance) {
		return nil, nil, errors.New("the launch has opened it on this node before")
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
	q.Job, q.Ready = l.Job, control.Mounted
	for _, node := range l.Nodes {
		addr := net.JoinHostPort(node, port(group, node))
		q.Hosts = append(q.Hosts, node+"="+addr)
		if node != l.Self && len(others) < peersAwaited {
			others = append(others, addr)
		}
	}
	var img *image.Image
	if err = awaitPeers(ctx, others); err == nil {
		img, err = m.Open(ctx, q, o)
	}
	if err != nil {
		m.Close()
		return nil, nil, err
	}
	return img, m, nil
}

// firstUse reports whether the cache has no record of key yet, and adds one. Tasks that start containers in a loop do so at
// different times, and must not wait for each other every time.
func firstUse(cache *store.Store, key string) bool {
	key = store.Key("job swarm " + key)
	if cache.Has(store.KindRef, key) {
		return false
	}
	_ = cache.PutBytes(store.KindRef, key, []byte("joined")) // without it, the next use waits again
	return true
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
