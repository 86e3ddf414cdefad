package e2e

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	api "github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// exemptions say why a setting does not apply to a route.
type exemptions map[mountRoute]string

const (
	noPeers  = "a direct pull has no peers"
	noGossip = "tasks find each other in the job's node list, without gossip"
	noPush   = "only agents push indexes by themselves; users run 'muster index push'"
)

// settingChecks has the slowest first.
var settingChecks = []struct {
	key    string
	check  func(*testing.T, *site)
	exempt exemptions
}{
	{"origin.patience", checkPatience, nil},
	{"index.push", checkIndexPush, exemptions{routeDirect: noPush, routeTasks: noPush}},
	{"origin.connections", checkConnections, nil},
	{"origin.resolve-patience", checkResolvePatience, nil},
	{"origin.plain-http", checkPlainHTTP, nil},
	{"origin.certs-dir", checkCertsDir, nil},
	{"origin.proxy", checkProxy, nil},
	{"origin.no-proxy", checkNoProxy, nil},
	{"index.span-size", checkSpanSize, nil},
	{"index.location", checkIndexLocation, nil},
	{"index.use", checkIndexUse, nil},
	{"index.trust", checkIndexTrust, nil},
	{"index.trust-attached", checkTrustAttached, nil},
	{"network.control", checkControlNetwork, exemptions{routeDirect: noPeers, routeTasks: noGossip}},
	{"network.data", checkDataNetwork, exemptions{routeDirect: noPeers}},
	{"network.port", checkPeerPort, exemptions{routeDirect: noPeers, routeTasks: "each job derives its own ports"}},
	{"network.gossip-port", checkGossipPort, exemptions{routeDirect: noPeers, routeTasks: noGossip}},
}

// TestSettings checks the effect of each setting of origin, index and network on every route to which it applies.
func TestSettings(t *testing.T) {
	var want, have []string
	help := newHost(t, 0).must("help", "config").stdout
	for _, m := range regexp.MustCompile(`(?m)^  ((?:origin|index|network)\.\S+)$`).FindAllStringSubmatch(help, -1) {
		want = append(want, m[1])
	}
	for _, row := range settingChecks {
		have = append(have, row.key)
	}
	slices.Sort(want)
	slices.Sort(have)
	if !slices.Equal(have, want) {
		t.Errorf("the table has the settings\n%v, but muster has\n%v", have, want)
	}

	made(t, "settings", settingsImage())
	newHost(t, 0).must("index", "push", "--index-span-size", "256KiB", made(t, "settings-indexed", settingsImage()))

	// Many cells mostly wait, and t.Parallel would run only one per core.
	slots, id := make(chan struct{}, 6), 0
	var cells sync.WaitGroup
	for _, row := range settingChecks {
		for _, route := range []mountRoute{routeDirect, routeTasks, routeLease, routeStage} {
			if reason := row.exempt[route]; reason != "" {
				t.Logf("%s does not apply to %s: %s", row.key, route, reason)
				continue
			}
			id++
			s := &site{route: route, key: row.key, id: id}
			slots <- struct{}{}
			cells.Go(func() {
				defer func() { <-slots }()
				t.Run(row.key+"/"+string(route), func(t *testing.T) {
					s.t, s.registry = t, front(t)
					row.check(t, s)
				})
			})
		}
	}
	cells.Wait()
}

// settingsImage has one layer that is just large enough to be mounted lazily.
var settingsImage = sync.OnceValue(func() images.Image {
	return images.Image{Layers: []images.Blob{images.Layer(images.File("file", string(bigBody(9, 0))))}}
})

// pull mounts settingsImage and reads it on every node.
func (s *site) pull(ref string) {
	s.mount(ref)
	for _, n := range s.nodes {
		if b, err := os.ReadFile(n.mount + "/file"); err != nil || !bytes.Equal(b, bigBody(9, 0)) {
			s.t.Fatalf("%s read %d bytes: %v", n.name, len(b), err)
		}
	}
}

// remoteName names the registry like a remote one, to which TLS and proxies apply. Only the lower-case "localhost" is
// exempt from those, and /etc/hosts resolves both.
func (s *site) remoteName() string {
	return strings.Replace(s.registry.Addr, "127.0.0.1", "LOCALHOST", 1)
}

// servedBy checks that one server has sent the layer, and that another got no request for the image.
func servedBy(t *testing.T, used, unused *registry.Proxy) {
	layer := settingsImage().Layers[0].Descriptor
	if sent := used.Bytes(blobs(layer.Digest)); sent < layer.Size {
		t.Errorf("the right server sent %d of %d bytes", sent, layer.Size)
	}
	if log := unused.Log(registry.Match{}); len(log) > 0 {
		t.Errorf("the wrong server got %+v", log)
	}
}

// builtIndex checks that every node has built the layer's index with a span size.
func (s *site) builtIndex(spanSize int64) {
	for _, n := range s.nodes {
		packed, err := os.ReadFile(n.puller.store + "/files/ztoc/" + ztoc.Digest(settingsImage().Layers[0].Descriptor.Digest).Hex())
		noError(s.t, err)
		z, err := ztoc.Unpack(packed)
		noError(s.t, err)
		if z.SpanSize != spanSize {
			s.t.Errorf("%s has an index with spans of %d bytes, want %d", n.name, z.SpanSize, spanSize)
		}
	}
}

// startWithFallback also gives env to a lease's process, which pulls for itself after the agent has failed.
func (s *site) startWithFallback(env ...string) {
	s.start(env...)
	s.nodes[0].user.env = append(s.nodes[0].user.env, env...)
}

func checkPatience(t *testing.T, s *site) {
	p := s.listen(s.ip(1), origins.h) // no other cell can take over this address
	p.Inject(blobs(settingsImage().Layers[0].Descriptor.Digest), 0, registry.Trickle(2000))
	s.startWithFallback(s.set("3s"), "MUSTER_LOG_LEVEL=debug") // long enough for a lease to return to its agent
	s.mount(p.Addr + "/settings-indexed")
	noError(t, p.Down())
	n := s.nodes[len(s.nodes)-1]
	f, err := os.OpenFile(n.mount+"/file", os.O_RDONLY|unix.O_DIRECT, 0) // the kernel would repeat a buffered read
	noError(t, err)
	defer f.Close()
	if _, err := f.ReadAt(make([]byte, 4096), bigFileSize/2); !errors.Is(err, unix.EIO) {
		t.Fatalf("reading without the registry: %v", err)
	}
	// A swarm quotes the setting. A direct pull counts its attempts, which by default are dozens.
	want := regexp.MustCompile(map[mountRoute]string{
		routeDirect: `read failed.*tried 1?\d times`,
		routeTasks:  `read failed.*gave up after 3s`,
		routeLease:  `renewing the lease.*gave up after 3s`,
		routeStage:  `read failed.*gave up after 3s`,
	}[s.route])
	eventually(t, "the log has "+want.String(), func() bool { return want.MatchString(n.log()) })
	if other := regexp.MustCompile(`gave up after \d+m`).FindString(n.log()); other != "" {
		t.Errorf("a retry loop has kept its default: it %s", other)
	}
}

func checkResolvePatience(t *testing.T, s *site) {
	manifests := registry.Match{Kind: registry.Manifest}
	s.registry.Inject(manifests, 0, registry.Answer(http.StatusServiceUnavailable, "down"))
	s.startWithFallback(s.set("1ms"))
	r := s.tryMount(s.registry.Addr + "/settings")
	// Nobody retries: each resolver asks once, and so does each mount that falls back to a direct pull.
	want := map[mountRoute]int{routeDirect: 1, routeTasks: 4, routeLease: 2, routeStage: 1}[s.route]
	// A task whose request arrives after the job has failed starts it again, so both resolvers may ask up to twice more.
	most := want
	if s.route == routeTasks {
		most += 4
	}
	if got := s.registry.Count(manifests); r.code != api.CodeUnreachable || got < want || got > most {
		t.Errorf("%d requests, want %d to %d; exit code %d: %s", got, want, most, r.code, r.stderr)
	}
}

func checkConnections(t *testing.T, s *site) {
	var img images.Image
	for i := range 8 {
		img.Layers = append(img.Layers, images.Layer(images.File(fmt.Sprint(i), "content")))
	}
	s.start(s.set("1"))
	limit := int32(len(s.nodes))
	var active, excess atomic.Int32
	p := s.listen(s.ip(1), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.Contains(r.URL.Path, "/blobs/") {
			if n := active.Add(1); n > limit {
				excess.Store(n)
			}
			time.Sleep(100 * time.Millisecond) // lets concurrent requests overlap
			active.Add(-1)
		}
		origins.h.ServeHTTP(w, r)
	}))
	s.mount(through(p, made(t, "settings-layers-"+string(s.route), img)))
	if n, all := excess.Load(), p.Count(blobs("")); n > 0 || all < len(img.Layers) {
		t.Errorf("%d of %d requests at once, from %d nodes", n, all, limit)
	}
}

func checkPlainHTTP(t *testing.T, s *site) {
	h, ref := newHost(t, 0), s.remoteName()+"/settings"
	h.muster("mount", "--run-share=false", "--origin-no-proxy", "*", "--origin-resolve-patience", "1ms", ref, h.mountPoint())
	if n := s.registry.Count(registry.Match{}); n > 0 {
		t.Fatalf("%d plain requests without the setting", n)
	}
	s.start(s.set(s.remoteName()))
	s.pull(ref)
}

func checkCertsDir(t *testing.T, s *site) {
	mirror, dir := front(t), tempDir(t, 0)
	noError(t, os.Mkdir(dir+"/"+s.registry.Addr, 0o755))
	noError(t, os.WriteFile(dir+"/"+s.registry.Addr+"/hosts.toml", fmt.Appendf(nil, "server = %q\n", "http://"+mirror.Addr), 0o644))
	s.start(s.set(dir))
	s.pull(s.registry.Addr + "/settings")
	servedBy(t, mirror, s.registry)
}

func checkProxy(t *testing.T, s *site) {
	proxy := front(t) // answers for any host
	s.start(s.set("http://"+proxy.Addr), "MUSTER_ORIGIN_PLAIN_HTTP="+s.remoteName())
	s.pull(s.remoteName() + "/settings")
	servedBy(t, proxy, s.registry)
}

func checkNoProxy(t *testing.T, s *site) {
	proxy := front(t)
	s.start(s.set(s.remoteName()), "MUSTER_ORIGIN_PROXY=http://"+proxy.Addr, "MUSTER_ORIGIN_PLAIN_HTTP="+s.remoteName())
	s.pull(s.remoteName() + "/settings")
	servedBy(t, s.registry, proxy)
}

func checkSpanSize(_ *testing.T, s *site) {
	s.start(s.set("128KiB"), "MUSTER_INDEX_TRUST=builder") // all nodes cache the index at once
	s.pull(s.registry.Addr + "/settings")
	s.builtIndex(128 << 10)
}

func checkIndexUse(_ *testing.T, s *site) {
	s.start(s.set("false"), "MUSTER_INDEX_TRUST=builder")
	s.pull(s.registry.Addr + "/settings-indexed")
	s.builtIndex(512 << 10)
}

// By default, nodes would take the attached index from the job's resolver.
func checkIndexTrust(_ *testing.T, s *site) {
	s.start(s.set("self"))
	s.pull(s.registry.Addr + "/settings-indexed")
	s.builtIndex(512 << 10)
}

func checkTrustAttached(t *testing.T, s *site) {
	ref := s.registry.Addr + "/settings-indexed"
	var image struct{ Digest string }
	noError(t, json.Unmarshal([]byte(newHost(t, 0).must("preflight", "--json", ref).stdout), &image))
	s.start(s.set("true"))
	s.pull(ref + "@" + image.Digest)
	s.builtNoIndex()
}

func checkIndexPush(t *testing.T, s *site) {
	ref := made(t, "settings-"+strings.ToLower(rand.Text()), settingsImage()) // without an index of an earlier run
	s.start(s.set("true"))
	s.pull(ref)
	eventually(t, "the agent has pushed the index", func() bool { return strings.Contains(s.nodes[0].log(), "index-pushed") })
	newHost(t, 0).mount(ref, "--require-lazy")
}

func checkIndexLocation(t *testing.T, s *site) {
	dir, ref := tempDir(t, 0), s.registry.Addr+"/settings"
	newHost(t, 0).must("index", "push", "--to-location", "--index-location", dir, ref)
	noError(t, os.Chmod(dir, 0o755))
	s.start(s.set(dir))
	s.pull(ref)
	s.builtNoIndex()
}

// builtNoIndex checks that every node has used a published index of settingsImage.
func (s *site) builtNoIndex() {
	for _, n := range s.nodes {
		trusted := n.puller.store + "/files/ztoc/" + ztoc.Digest(settingsImage().Layers[0].Descriptor.Digest).Hex()
		indexes, _ := filepath.Glob(trusted + "-????????????????")
		if _, err := os.Stat(trusted); err == nil || len(indexes) == 0 {
			s.t.Errorf("%s has built an index, or has no published one: %v", n.name, indexes)
		}
	}
}

// sharePull has two agents share a pull, once the first knows the second by an address.
func (s *site) sharePull(address string) {
	for i, n := range s.nodes {
		var other api.Peer
		eventually(s.t, "the agents know each other", func() bool {
			return slices.ContainsFunc(n.status().Peers, func(p api.Peer) bool { other = p; return p.Host != n.name })
		})
		if i == 0 && other.Address != address {
			s.t.Fatalf("%s is at %s, want %s", other.Host, other.Address, address)
		}
	}
	s.pull(s.registry.Addr + "/settings")
	const received = `muster_received_bytes_total{source="peer"}`
	if s.nodes[0].agent.metric(received)+s.nodes[1].agent.metric(received) <= 0 {
		s.t.Error("the agents have exchanged no data")
	}
}

func mustAccept(t *testing.T, address string) {
	conn, err := net.Dial("tcp", address)
	noError(t, err)
	noError(t, conn.Close())
}

func checkControlNetwork(t *testing.T, s *site) {
	s.addNode()
	s.addNode(s.set(s.ip(12)))
	s.sharePull(s.ip(12) + ":7464")
	mustAccept(t, s.ip(12)+":7946")
}

func checkDataNetwork(t *testing.T, s *site) {
	fabric := s.ip(128) + "/25" // no interface has it, so each node also names its own address
	s.addNode(s.set(s.ip(129) + "," + fabric))
	s.addNode(s.set(s.ip(130) + "," + fabric))
	if s.route != routeTasks {
		s.sharePull(s.ip(130) + ":7464")
		return
	}
	s.mount(s.registry.Addr + "/settings")
	connections, err := os.ReadFile("/proc/net/tcp")
	noError(t, err)
	ip := net.ParseIP(s.ip(129)).To4()
	if !regexp.MustCompile(fmt.Sprintf(" 8[12]%02X%02X7F:", ip[2], ip[1])).Match(connections) { // either address, in reverse
		t.Error("no connection uses network.data")
	}
}

func checkPeerPort(_ *testing.T, s *site) {
	s.addNode(s.set("7470"))
	s.addNode(s.set("7470"))
	s.sharePull(s.ip(2) + ":7470")
}

func checkGossipPort(t *testing.T, s *site) {
	s.addNode(s.set("7951"))
	s.addNode(s.set("7951"))
	s.sharePull(s.ip(2) + ":7464")
	mustAccept(t, s.ip(2)+":7951")
}
