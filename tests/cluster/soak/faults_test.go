package soak

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/registry"
)

const (
	stepInterval = 350 * time.Millisecond
	longestFault = 8 // steps
)

// An injector causes faults, and ends those that last. Only one goroutine uses it.
type injector struct {
	*site
	r        *rand.Rand
	now      int // steps
	injected int
	lasting  map[string]recovery // by what is affected
	binary   map[*lab.Host]int
}

type recovery struct {
	at  int
	end func()
}

func newInjector(s *site, r *rand.Rand) *injector {
	return &injector{site: s, r: r, lasting: map[string]recovery{}, binary: map[*lab.Host]int{}}
}

// A fault returns what it did, or nothing if it does not apply at the moment. It has a generator of its own, so that
// the sequence of faults does not depend on what each one finds.
type fault struct {
	name   string
	weight int
	inject func(*injector, *lab.Host, *rand.Rand) string
}

var faults = []fault{
	{"agent killed", 2, (*injector).killAgent},
	{"agent frozen", 2, (*injector).freezeAgent},
	{"upgraded", 1, (*injector).upgrade},
	{"mount killed", 4, (*injector).killMount},
	{"mount frozen", 2, (*injector).freezeMount},
	{"cache damaged", 16, (*injector).damageFile},
	{"cache deleted", 1, (*injector).deleteCache},
	{"registry broken", 3, (*injector).breakRegistry},
	{"metadata changed", 2, (*injector).changeMetadata},
}

func (in *injector) step() {
	in.now++
	for what, r := range in.lasting {
		if r.at <= in.now {
			in.recover(what)
		}
	}
	var weighted []fault
	for _, f := range faults {
		weighted = append(weighted, slices.Repeat([]fault{f}, f.weight)...)
	}
	f, h := weighted[in.r.IntN(len(weighted))], in.Hosts[in.r.IntN(nodes)]
	if did := f.inject(in, h, rand.New(rand.NewPCG(in.r.Uint64(), 0))); did != "" {
		in.injected++
		in.count(f.name, 1)
		in.logf("fault %d, %s: %s", in.injected, f.name, did)
		time.Sleep(stepInterval)
	}
}

func (in *injector) last(what string, r *rand.Rand, end func()) {
	in.lasting[what] = recovery{in.now + 1 + r.IntN(longestFault), end}
}

func (in *injector) affected(what string) bool { return in.lasting[what].end != nil }

func (in *injector) recover(what string) {
	in.lasting[what].end()
	delete(in.lasting, what)
	in.logf("recovered: %s", what)
}

func (in *injector) recoverAll() {
	for what := range in.lasting {
		in.recover(what)
	}
}

func agentOf(h *lab.Host) string { return "agent on " + h.Name }
func mountOn(h *lab.Host) string { return "mount on " + h.Name }

func (in *injector) startAgent(h *lab.Host) {
	o := in.agentOptions(in.binary[h])
	o.NoWait = in.affected(mountOn(h))
	in.must(h.Start(in.t.Context(), o))
}

func (in *injector) killAgent(h *lab.Host, r *rand.Rand) string {
	if in.affected(agentOf(h)) {
		return ""
	}
	h.Kill()
	in.last(agentOf(h), r, func() { in.startAgent(h) })
	return h.Name
}

func (in *injector) freezeAgent(h *lab.Host, r *rand.Rand) string {
	if in.affected(agentOf(h)) {
		return ""
	}
	in.must(h.Signal(syscall.SIGSTOP))
	in.last(agentOf(h), r, func() { in.must(h.Signal(syscall.SIGCONT)) })
	return h.Name
}

// upgrade does what the packages do: it restarts the agent and replaces the mounts' processes.
func (in *injector) upgrade(h *lab.Host, _ *rand.Rand) string {
	if in.affected(agentOf(h)) || in.affected(mountOn(h)) {
		return ""
	}
	in.binary[h] ^= 1
	in.must(h.Stop())
	in.startAgent(h)
	_, stderr, code := in.wait(h.Command(in.binaries[in.binary[h]], "upgrade-mounts"))
	return fmt.Sprintf("%s, upgrade-mounts exited with %d %s", h.Name, code, stderr)
}

// A mountProcess is the parent or the server of a mount.
type mountProcess struct {
	pid       int
	role, dir string
}

func (p mountProcess) belongsToAgent(h *lab.Host) bool {
	return strings.HasPrefix(p.dir, h.Dir+"/mounts/")
}

func mountProcesses(h *lab.Host) (list []mountProcess) {
	all, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, name := range all {
		b, _ := os.ReadFile(name)
		if args := strings.Split(string(b), "\x00"); len(args) == 4 && args[0] == "muster-mountd" && strings.HasPrefix(args[2], h.Dir+"/") {
			pid, _ := strconv.Atoi(strings.Split(name, "/")[2])
			list = append(list, mountProcess{pid, args[1], args[2]})
		}
	}
	return list
}

// pickMount returns the processes of a mount that has both, in random order. It spares a user's mount while the command
// that makes it still runs.
func (s *site) pickMount(h *lab.Host, r *rand.Rand) []mountProcess {
	all := slices.DeleteFunc(mountProcesses(h), func(p mountProcess) bool {
		_, inUse := s.userMounts.Load(p.dir)
		return !inUse && !p.belongsToAgent(h)
	})
	if len(all) == 0 {
		return nil
	}
	r.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	dir := all[0].dir
	all = slices.DeleteFunc(all, func(p mountProcess) bool { return p.dir != dir })
	if len(all) != 2 || all[0].role == all[1].role {
		return nil
	}
	return all
}

// killMount kills one process of a mount or, if the agent can restart them, both.
func (in *injector) killMount(h *lab.Host, r *rand.Rand) string {
	victims := in.pickMount(h, r)
	if victims == nil || in.affected(mountOn(h)) {
		return ""
	}
	if in.affected(agentOf(h)) || r.IntN(3) > 0 || !victims[0].belongsToAgent(h) {
		victims = victims[:1]
	}
	for _, signal := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGKILL} {
		for _, p := range victims {
			syscall.Kill(p.pid, signal)
		}
	}
	return fmt.Sprint(victims)
}

func (in *injector) freezeMount(h *lab.Host, r *rand.Rand) string {
	victims := in.pickMount(h, r)
	if victims == nil || in.affected(mountOn(h)) {
		return ""
	}
	p, err := os.FindProcess(victims[0].pid) // a handle, because the process may end meanwhile
	if err != nil || p.Signal(syscall.SIGSTOP) != nil {
		return ""
	}
	in.last(mountOn(h), r, func() { p.Signal(syscall.SIGCONT) })
	return fmt.Sprint(victims[0])
}

func (in *injector) breakRegistry(_ *lab.Host, r *rand.Rand) string {
	if in.affected("registry") {
		return ""
	}
	all, blobs := registry.Match{}, registry.Match{Kind: registry.Blob, Method: http.MethodGet}
	ways := []struct {
		name  string
		begin func()
	}{
		{"503", func() { in.Origin.Inject(all, 0, registry.Answer(503, "unavailable")) }},
		{"429", func() { in.Origin.Inject(all, 0, registry.TooMany(time.Second)) }},
		{"resets", func() { in.Origin.Inject(all, 0, registry.Reset()) }},
		{"cut responses", func() { in.Origin.Inject(blobs, 0, registry.CutAfter(50_000)) }},
		{"a stalled response", func() { in.Origin.Inject(blobs, 1, registry.StallAfter(50_000)) }},
		{"a flipped bit", func() { in.Origin.Inject(blobs, 1, registry.FlipAt(30_000)) }},
		{"link down", func() { in.must(in.OriginCut()) }},
		{"tokens expire and cannot be renewed", func() {
			in.Origin.Inject(registry.Match{Path: "/token"}, 0, registry.Answer(503, "unavailable"))
			in.registry.generation.Add(1)
		}},
	}
	way := ways[r.IntN(len(ways))]
	way.begin()
	in.last("registry", r, func() {
		in.Origin.Clear()
		in.Origin.ResetLog()
		in.must(in.OriginHeal())
	})
	return way.name
}
