package jobswarm

import (
	"context"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/google/renameio/v2"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// Slurm needs no DNS names for its nodes. Where a coordinator cannot look up another, it leaves its own addresses in the home directory.

// slowLookup is how long a lookup may take before the home directory is tried as well.
const slowLookup = time.Second

// maxAddresses bounds the addresses that a coordinator publishes.
const maxAddresses = 16

var lookupHost = net.DefaultResolver.LookupNetIP

// locate begins to look up a node, and returns a function for the addresses that are known so far.
func (r *rendezvous) locate(ctx context.Context, node int) func() []netip.Addr {
	if node == r.self {
		return func() []netip.Addr { return []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1})} }
	}
	var resolved atomic.Pointer[[]netip.Addr]
	waiting, done := context.WithTimeout(ctx, slowLookup)
	go func() {
		defer done()
		if ips, err := lookupHost(ctx, "ip", r.nodes[node]); err == nil {
			resolved.Store(&ips)
		}
	}()
	<-waiting.Done()
	return func() []netip.Addr {
		if ips := resolved.Load(); ips != nil {
			return *ips
		}
		if ctx.Err() != nil {
			return nil
		}
		r.published.Do(r.publishAddresses)
		return r.publishedAddresses(node)
	}
}

func (r *rendezvous) addressLink(node int) (string, error) {
	return jobFile(r.job, r.nodes[node], ".address")
}

// publishAddresses only notes a failure, since a slow lookup may still succeed.
func (r *rendezvous) publishAddresses() {
	link, err := r.addressLink(r.self)
	if err != nil || !slices.ContainsFunc(r.coordinators, func(c coordinator) bool { return c.node == r.self }) {
		return
	}
	var all []string
	for _, subnet := range ownSubnets() {
		all = append(all, subnet.Addr().String())
	}
	text := strings.Join(all[:min(len(all), maxAddresses)], " ")
	if err := createLink(link, text); err != nil { // a requeued job's node may have new addresses
		err = renameio.Symlink(text, link)
		r.unpublished.Store(err != nil)
	}
}

// publishedAddresses lists first those in this node's own subnets, because each unreachable one costs a timeout.
func (r *rendezvous) publishedAddresses(node int) []netip.Addr {
	link, err := r.addressLink(node)
	if err != nil {
		return nil
	}
	hostpath.Refresh(link)
	text, _ := os.Readlink(link)
	var near, far []netip.Addr
	subnets := ownSubnets()
	for field := range strings.FieldsSeq(text) {
		ip, err := netip.ParseAddr(field)
		switch {
		case err != nil:
		case slices.ContainsFunc(subnets, func(p netip.Prefix) bool { return p.Contains(ip) }):
			near = append(near, ip)
		default:
			far = append(far, ip)
		}
	}
	return append(near, far...)
}

// ownSubnets returns this node's addresses with their prefix lengths. Tests replace it.
var ownSubnets = func() (all []netip.Prefix) {
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr().IsGlobalUnicast() {
			all = append(all, p)
		}
	}
	return all
}
