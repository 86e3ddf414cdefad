// Package jobswarm lets the tasks of one job share a pull without any daemon. Each node derives the same keys and
// rendezvous ports from the job's node list and a secret in the user's home directory, so they need no shared file for the job.
package jobswarm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/peer"
)

// ErrNoPeers says that no other node has asked for the image in time.
var ErrNoPeers = errors.New("no other node of the job can be reached")

// ErrSlowNetwork says that a local image is not shared, because reading it is probably faster.
var ErrSlowNetwork = errors.New("the file system may be on a faster network than the one between the nodes; set network.data")

var (
	errPeersLeft   = errors.New("the job's other nodes have finished")
	errNoAddresses = fmt.Errorf("%w: their addresses are unknown", ErrNoPeers)
	errNoSecret    = errors.New("the nodes have no common secret")
)

// listenTries is how many ports a member tries.
const listenTries = 8

var startMember = agent.Join

// Options say with whom a node shares.
type Options struct {
	Launch   launch.Launch
	Group    string              // equal on the nodes that open the same image
	Networks []string            // network.data
	Member   agent.MemberOptions // without name, address and network
	// Cached lists the layers of the image version that this node last used, if any. The node offers the cached parts of these layers to
	// its peers, so that the peers need not download those parts from the registry.
	Cached []origin.Descriptor
	// Brief gives up at once unless another node is already waiting. Otherwise, a script that starts containers on only one rank would
	// wait out the full timeout for every image.
	Brief bool
	// Own, if not nil, lets the container start without waiting for Join.
	Own        *OwnStart
	FromCaches *atomic.Int64 // see Recorder
	// Downloads, if not nil, is set if no node has offered the image, and this one has had to fetch some of it.
	Downloads *atomic.Bool
	// LaunchKey is the control.Record.Launch of the records.
	LaunchKey string
	// Checkpoint, if not nil, is made to follow the rendezvous, and then the shared download.
	Checkpoint *Checkpoint
}

// Join opens an image together with the launch's other nodes, which make the same call. Close the image before calling leave.
func Join(ctx context.Context, j Options, q control.StageRequest, o image.Options) (_ *image.Image, leave func(), err error) {
	l := j.Launch
	secret, err := Secret()
	if err != nil {
		return nil, nil, fmt.Errorf("%w (%w)", errNoSecret, err)
	}
	fabric, err := findFabric(j.Networks)
	if err != nil {
		return nil, nil, err
	}
	ports := usablePorts(os.Environ())
	r := newRendezvous(l, j.Group, secret, ports)
	m, port, err := j.listen(secret, ports)
	if err != nil {
		return nil, nil, err
	}
	hasAll, hasPart := m.Offer(j.Cached)
	stop := r.coordinate()
	defer func() {
		if err != nil {
			stop()
			m.Close()
		}
	}()
	// A parse error is ignored here, because Open reports it below.
	ref, _ := origin.ParseReference(q.Image)
	self := registration{Node: r.self, Port: port, Fabric: fabric, HasLayers: hasAll, HasPart: hasPart}
	began := time.Now()
	if j.Own == nil {
		l.Waited = l.Until(began)
	} else {
		l.Waited = l.Until(j.Own.began)
	}
	step, name := q.Step, q.Image // q changes while the checkpoint runs
	j.follow(l, func() []control.Record { return []control.Record{j.rendezvousRecord(step, name, began)} })
	members, err := j.register(ctx, r, self)
	if err != nil {
		return nil, nil, err
	}
	if j.Own == nil {
		l.Waited.OtherNodes = time.Since(began)
	}
	if members.Slow && ref.IsLocal() {
		return nil, nil, ErrSlowNetwork
	}
	l.Nodes = nil
	var peers []netip.AddrPort
	for i, node := range j.Launch.Nodes {
		addr, present := members.Addrs[i]
		if present {
			l.Nodes, q.Hosts = append(l.Nodes, node), append(q.Hosts, node+"="+addr.String())
		}
		if present && i != r.self {
			peers = append(peers, addr)
		}
	}
	m.SetHolders(members.hosts(members.Holders, j.Launch.Nodes), members.hosts(members.PartialHolders, j.Launch.Nodes))
	q.Ready, q.Revision = control.Mounted, shortKey(fmt.Sprint(l.Step, l.Nodes)) // each round of each step is a stage of its own
	opening, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() { cancel(awaitDeparture(opening, peers)) }()
	var fallback atomic.Pointer[string]
	fallback.Store(new(absenceNotice(len(l.Nodes), len(j.Launch.Nodes))))
	if *fallback.Load() == "" { // the start does not wait for this check, so its sentence may be only in a later record
		go func() { fallback.Store(new(r.checkFirewall(context.WithoutCancel(ctx), members))) }()
	}
	recorder := &Recorder{Launch: l, FromCaches: j.FromCaches, Checkpoint: j.Checkpoint}
	recorder.Records = func(time.Duration) []control.Record { return j.recordsOf(m, *fallback.Load()) }
	o.OnReadWait = recorder.ReadWait
	j.follow(l, func() []control.Record { return j.recordsOf(m, *fallback.Load()) })
	img, err := m.Open(opening, q, o)
	ranFromCache := err != nil && ctx.Err() != nil && j.Own.mayBypassJoin() // the other nodes' records name this one
	if ranFromCache {
		recorder.Records = func(time.Duration) []control.Record { return asMounted(j.recordsOf(m, "")) }
	}
	if failsTheStart(err, ref) || ranFromCache {
		lifecycle.WaitBriefly(recorder.Save)
	}
	if err != nil && !j.Own.mayBypassJoin() {
		last := j.recordsOf(m, *fallback.Load()) // closing the member ends its jobs
		j.Checkpoint.Follow(l, func() []control.Record { return slices.Clone(last) })
	}
	if err != nil {
		return nil, nil, err
	}
	img.Fallback = cmp.Or(img.Fallback, *fallback.Load())
	if j.Downloads != nil && len(members.Holders)+len(members.PartialHolders) == 0 {
		j.Downloads.Store(slices.ContainsFunc(m.Records(), lacksData))
	}
	var saving sync.WaitGroup
	saving.Go(recorder.Save) // save now, because the scheduler may kill this process before the image is closed
	return img, func() {
		lifecycle.WaitBriefly(func() {
			saving.Wait()
			recorder.Save()
		})
		stop()
		m.Close()
	}, nil
}

// rendezvousRecord describes a node that is still waiting for the others. Their records form one stage.
func (j Options) rendezvousRecord(step, name string, began time.Time) control.Record {
	l, took := j.Launch, time.Since(began)
	return control.Record{
		ID: l.Job + "/" + shortKey("rendezvous "+j.Group), Job: l.Job, Step: step, Image: name, UID: int64(os.Geteuid()),
		Asked: control.Mounted, Hosts: l.Nodes, WaitOnly: true, Began: began, Launch: j.LaunchKey,
		State:     control.HostState{Host: l.Self, Phase: control.PhaseWaiting, Took: took},
		StartWait: &control.StartWait{Spans: []control.Phase{{Name: control.PartRendezvous, End: took}}},
	}
}

// failsTheStart reports whether an image's origin was unavailable or has refused it. After other errors, the task may still open the
// image by itself.
func failsTheStart(err error, ref origin.Reference) bool {
	answer, isAnswer := errors.AsType[*control.Error](err)
	if !isAnswer {
		return false
	}
	isRefused := answer.Code == control.CodeNotFound || answer.Code == control.CodeUnauthorized
	isRefusedByRegistry := isRefused && !ref.IsLocal()
	return isRefusedByRegistry || answer.Code == control.CodeUnreachable
}

// lacksData reports whether a node's cache did not have all of an image.
func lacksData(r control.Record) bool { return r.State.Bytes.Store < r.State.Total }

// follow makes the checkpoint describe Join, unless it has to describe the container's own start.
func (j Options) follow(l launch.Launch, records func() []control.Record) {
	if !j.Own.mayBypassJoin() {
		j.Checkpoint.Follow(l, records)
	}
}

func (j Options) recordsOf(m *agent.Member, fallback string) []control.Record {
	records := m.Records()
	for i := range records {
		records[i].Launch = j.LaunchKey
		if j.Own != nil {
			records[i] = j.Own.addTo(records[i])
		}
		if !j.Own.mayBypassJoin() {
			records[i].State.Fallback = cmp.Or(records[i].State.Fallback, fallback)
		}
	}
	return records
}

// asMounted marks the records of a member whose container has run without it.
func asMounted(records []control.Record) []control.Record {
	for i := range records {
		MarkMounted(&records[i].State)
	}
	return records
}

// hosts returns the name and address of each node in numbers, skipping nodes that are not in the roster. Each number is an index into
// names, which lists all nodes of the launch.
func (r roster) hosts(numbers []int, names []string) (hosts []peer.Host) {
	for i, name := range names {
		if addr, present := r.Addrs[i]; present && slices.Contains(numbers, i) {
			hosts = append(hosts, peer.Host{Name: name, Addr: addr.String()})
		}
	}
	return hosts
}

// listen starts this node's member on a free port.
func (j Options) listen(secret []byte, ports *portSet) (m *agent.Member, port uint16, _ error) {
	o := j.Member
	id, err := peer.DeriveIdentity(secret, j.Group, j.Launch.Self)
	if err != nil {
		return nil, 0, err
	}
	o.Name, o.Network = j.Launch.Self, peer.NewTCP(id, peer.TCPOptions{})
	for try := range listenTries {
		port = ports.take(fmt.Sprintln(j.Group, o.Name, try))
		if port == 0 {
			return nil, 0, errors.New("all ports are reserved")
		}
		o.Listen = fmt.Sprint(":", port)
		m, err = startMember(o)
		if !errors.Is(err, syscall.EADDRINUSE) {
			break
		}
	}
	return m, port, err
}

// awaitDeparture returns some time after the last peer has left. A node without a route to the registry would otherwise
// wait for its image as long as in an outage.
func awaitDeparture(ctx context.Context, peers []netip.AddrPort) error {
	listens := func(addr netip.AddrPort) bool {
		conn, err := dial(ctx, addr)
		if err == nil {
			_ = conn.Close()
		}
		return !errors.Is(err, syscall.ECONNREFUSED)
	}
	for gone := false; await.Sleep(ctx, peerWait) == nil; gone = !slices.ContainsFunc(peers, listens) {
		if gone {
			return errPeersLeft
		}
	}
	return context.Cause(ctx)
}

func dial(ctx context.Context, addr netip.AddrPort) (net.Conn, error) {
	return (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, "tcp", addr.String())
}
