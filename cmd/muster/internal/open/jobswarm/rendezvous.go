package jobswarm

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/firewall"
)

const (
	// peerWait is how long a node waits for a coordinator to listen, and a coordinator for the other nodes.
	peerWait = 5 * time.Second
	// A round lasts longer, up to maxRound, while nodes keep arriving within arrivalGap of each other.
	arrivalGap = 2 * time.Second
	maxRound   = 30 * time.Second

	dialTimeout          = 2 * time.Second
	minRedial, maxRedial = 10 * time.Millisecond, 200 * time.Millisecond

	// maxEntry bounds a message's bytes for each node that it describes.
	maxEntry   = 512
	maxHolders = 16
)

// A rendezvous tells the nodes of a launch which of them want an image, and at which addresses. Each node registers with
// all coordinators and follows the first in their order that answers. Only the coordinators' names are looked up.
type rendezvous struct {
	job          string
	nodes        []string
	self         int
	coordinators []coordinator
	key          []byte      // authenticates messages
	published    sync.Once   // see publishAddresses
	unpublished  atomic.Bool // that was needed, and has failed
}

type coordinator struct {
	node int
	port uint16
}

// A registration says where a node's member listens. Nodes are numbered as in the launch.
type registration struct {
	Node   int
	Port   uint16
	Fabric fabric
	// HasLayers says that the node's cache has all layers of the image.
	HasLayers bool `json:",omitempty"`
	// HasPart says that the node's cache holds a large part of the image's layer data, but not all of it.
	HasPart bool `json:",omitempty"`
}

// A roster lists the members that share one pull.
type roster struct {
	Addrs map[int]netip.AddrPort
	Slow  bool // some node has a faster network than that of these addresses
	// Holders lists nodes that have all layers cached, at most maxHolders of them.
	Holders []int `json:",omitempty"`
	// PartialHolders lists up to maxHolders nodes that have cached a large part of the layer data, but not all of it.
	PartialHolders []int `json:",omitempty"`
}

func newRendezvous(l launch.Launch, group string, secret []byte, ports *portSet) *rendezvous {
	key := mac(secret, fmt.Appendln(nil, "rendezvous", group, l.Nodes))
	r := &rendezvous{job: l.Job, nodes: l.Nodes, self: slices.Index(l.Nodes, l.Self), key: key}
	// They are far apart, because the nodes that run another program tend to be adjacent.
	for _, node := range slices.Compact([]int{0, len(l.Nodes) / 2, len(l.Nodes) - 1}) {
		r.coordinators = append(r.coordinators, coordinator{node, ports.take(group + " " + l.Nodes[node])})
	}
	return r
}

// register returns a roster with this node and at least one other.
func (r *rendezvous) register(ctx context.Context, self registration) (roster, error) {
	asking, cancel := context.WithTimeout(ctx, maxRound+2*peerWait)
	defer cancel()
	answers := make([]chan roster, len(r.coordinators))
	for i, c := range r.coordinators {
		answers[i] = make(chan roster, 1)
		go func() { answers[i] <- r.ask(asking, c, self) }()
	}
	for _, answer := range answers {
		if members := <-answer; len(members.Addrs) > 1 && members.Addrs[r.self].Port() == self.Port {
			return members, nil
		} else if len(members.Addrs) == 1 {
			break
		}
	}
	if ctx.Err() != nil {
		return roster{}, context.Cause(ctx)
	}
	if r.unpublished.Load() {
		return roster{}, errNoAddresses
	}
	return roster{}, ErrNoPeers
}

// checkFirewall returns a sentence if this node cannot connect to the next one in the roster, and otherwise "". A node that accepts no
// connections still meets the others, because it connects to a coordinator itself.
func (r *rendezvous) checkFirewall(ctx context.Context, members roster) string {
	next := (r.self + 1) % len(r.nodes)
	for !members.Addrs[next].IsValid() && next != r.self {
		next = (next + 1) % len(r.nodes)
	}
	for range 2 { // one timeout may be due to load
		conn, err := dial(ctx, members.Addrs[next])
		if err == nil {
			_ = conn.Close()
		}
		if !firewall.IsBlocked(err) {
			return ""
		}
	}
	return firewall.BetweenTasks(r.nodes[r.self], r.nodes[next])
}

// ask returns a coordinator's roster, or an empty one.
func (r *rendezvous) ask(ctx context.Context, c coordinator, self registration) (members roster) {
	conn, err := r.connect(ctx, c)
	if err != nil {
		return roster{}
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	_, err = conn.Write(r.encode(self))
	if err != nil || r.decode(conn, len(r.nodes), &members) != nil {
		return roster{}
	}
	return members
}

// connect looks up a coordinator once, and waits for it to listen.
func (r *rendezvous) connect(ctx context.Context, c coordinator) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, peerWait)
	defer cancel()
	addresses := r.locate(ctx, c.node)
	for pause := minRedial; ; pause = min(2*pause, maxRedial) {
		for _, ip := range addresses() {
			if conn, err := dial(ctx, netip.AddrPortFrom(ip.Unmap(), c.port)); err == nil {
				return conn, nil
			}
		}
		if await.Sleep(ctx, pause) != nil {
			return nil, context.Cause(ctx)
		}
	}
}

// A message is authenticated but not encrypted: it has only addresses, at which members then check certificates.
type message struct {
	Body json.RawMessage
	MAC  []byte
}

func mac(key, data []byte) []byte {
	h := hmac.New(sha256.New, key)
	h.Write(data)
	return h.Sum(nil)
}

func (r *rendezvous) encode(v any) []byte {
	body, _ := json.Marshal(v) // numbers and addresses
	b, _ := json.Marshal(message{body, mac(r.key, body)})
	return b
}

func (r *rendezvous) decode(from io.Reader, entries int, v any) error {
	var m message
	if err := json.NewDecoder(io.LimitReader(from, int64(entries)*maxEntry)).Decode(&m); err != nil {
		return err
	}
	if !hmac.Equal(m.MAC, mac(r.key, m.Body)) {
		return errors.New("the message is not from this job")
	}
	return json.Unmarshal(m.Body, v)
}
