// Package arrows keeps the arrows of docs/internals/design.md: which of our packages may import
// which, and which one owns each outside library. It lists what is allowed, so a new import is a
// decision that somebody writes down here.
package arrows

import (
	"encoding/json"
	"errors"
	"io"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/muster-hpc/muster/"

// allowed lists, for each product package, which of this module's packages it may import, and the reason for the restriction. A package
// with a non-empty list may also import the packages in the top-level internal directory.
var allowed = map[string]struct {
	imports []string
	why     string
}{
	"ztoc/inflate":          {nil, "the decoder is arithmetic over bytes: it knows neither our words nor files"},
	"internal/multisha":     {nil, "kernels for SHA-256 know bytes only"},
	"ztoc":                  {[]string{"internal/multisha", "ztoc/inflate"}, "ztoc holds the words everybody says; it imports nothing of ours but its decoder and its sums"},
	"lazyfs/tree":           {[]string{"ztoc"}, "the table knows nothing of FUSE, stores or networks"},
	"lazyfs/squash":         {[]string{"lazyfs/tree"}, "a file format is arithmetic over a table: it reads no layer and no file"},
	"lazyfs":                {[]string{"lazyfs/tree", "ztoc"}, "the server reads through its own Blobs interface: it knows no store and no origin"},
	"lazyfs/mountd":         {[]string{"lazyfs", "lazyfs/tree", "ztoc", "agent/store"}, "a mount's process reads the store and links no registry client"},
	"agent/origin":          {[]string{"agent/internal/source/dirimage", "agent/internal/source/imagefile", "agent/internal/memo", "agent/internal/slots", "agent/internal/source/userfile", "ztoc"}, "origin knows how to ask registries, not what is done with the answers"},
	"agent/store":           {[]string{"agent/internal/stagecap", "ztoc"}, "the store keeps ranges of blobs and knows nobody who fills or reads it"},
	"agent/fetch":           {[]string{"agent/internal/policy", "agent/internal/slots", "ztoc"}, "the chain sees store and origin through interfaces that it owns"},
	"agent/fetch/fetchtest": {[]string{"agent/fetch", "ztoc"}, "a conformance suite knows the interface it is about and nothing more"},
	"agent/mirror":          {[]string{"agent/origin", "ztoc"}, "the mirror speaks the registry's protocol and says what went wrong in origin's words; who has the bytes is the agent's matter"},
	"agent/control":         {[]string{"ztoc"}, "who asks the agent, hooks and mounts too, links the questions and the words, nothing else"},
	"agent/image": {
		[]string{"agent/origin", "agent/store", "agent/fetch", "agent/internal/source/filecache", "agent/internal/index/layerindex", "agent/internal/mmap", "agent/internal/index/published", "agent/internal/index/reuse", "agent/internal/policy", "lazyfs", "lazyfs/squash", "lazyfs/tree", "ztoc"},
		"image is the one place that puts an image together; mounting it is its caller's business",
	},
	"internal/await":       {[]string{"internal/panics"}, "waits know contexts and channels only"},
	"internal/seam":        {nil, "it names what tests may replace, and knows no replacement"},
	"internal/memnet":      {[]string{"internal/await"}, "a simulated network carries bytes, and knows no protocol"},
	"internal/panics":      {nil, "every goroutine may start through it, so it imports nothing"},
	"internal/interval":    {[]string{"ztoc"}, "set operations know ranges only"},
	"internal/fingerprint": {nil, "it knows bytes only"},
	"internal/errtext":     {nil, "it knows text only"},
	"internal/firewall":    {nil, "it knows network errors only"},
	"internal/runmark":     {nil, "reports write what fits read"},
	"internal/timeshare":   {nil, "it divides time, and does not know among whom"},
	"internal/stopwatch":   {nil, "it measures time, and does not know of what"},
	"internal/cpuload":     {nil, "it measures the CPUs, for agents and for starts without them"},
	"internal/credhelper":  {[]string{"internal/stopwatch"}, "it measures credential helpers, for those who run them and those who report"},
	"internal/startup":     {nil, "a rule about time knows no image"},
	"internal/outage":      {[]string{"agent/origin", "agent/store", "internal/cachedimage", "ztoc"}, "it knows which version of an image is the newest: opening that version is the caller's business"},
	"internal/requeues":    {nil, "a prolog writes what the next agent reads"},
	"internal/revocation":  {nil, "the issuer and the nodes read the same list"},
	"internal/sitepolicy":  {[]string{"agent/origin"}, "it asks the site's command, and opens no image"},
	"internal/cachedimage": {[]string{"agent/origin", "agent/store", "ztoc"}, "commands and agents read the same names"},
	"internal/cores":       {nil, "it is initialized before the large packages only if it imports none"},
	"internal/memlimit":    {nil, "it reads limits, and does not know what the memory is for"},
	"internal/openfiles":   {nil, "it counts descriptors, and opens no image"},
	"internal/jobenv":      {nil, "it runs before the large packages are initialized, so it imports none"},
	"internal/hostpath":    {nil, "every package may import it, so it imports none"},
	"planner":              {[]string{"ztoc"}, "a plan is a pure function of a job spec: it knows digests and ranges, and nothing that two hosts could see differently"},
	"planner/sim":          {[]string{"planner", "costmodel", "ztoc"}, "simulated clusters run real plans and are held against the formulas; nothing in them moves"},
	"planner/sim/trees":    {[]string{"planner/sim"}, "prints the tables of docs/internals/trees.md"},
	"jobhooks":             {[]string{"agent/control"}, "a job and a verdict are words: hooks ask the agent, and know nothing behind it"},
	"jobhooks/slurm":       {[]string{"jobhooks", "jobhooks/hostlist", "agent/control"}, "one scheduler's language, as pure functions: files and processes are the command's business"},
	"jobhooks/flux":        {[]string{"jobhooks", "jobhooks/hostlist", "agent/control"}, "one scheduler's language, as pure functions: files and processes are the command's business"},
	"jobhooks/hostlist":    {nil, "a list of hosts is text: who reads one needs nothing else"},
	"costmodel":            {[]string{"internal/runmark"}, "arithmetic over numbers that others bring: planner and cmd ask it, it asks nobody"},
	"chart":                {nil, "pages and charts know what is drawn, not what it means"},
	"report":               {[]string{"agent/control", "costmodel", "jobhooks/hostlist", "ztoc"}, "a report is arithmetic over what agents remember; fetching that and drawing it is others' business"},
	"agent": {
		[]string{
			"agent/control", "agent/fetch", "agent/image", "agent/mirror", "agent/origin", "agent/snapshotter", "agent/store", "peer", "planner",
			"internal/multisha", "lazyfs", "lazyfs/mountd", "lazyfs/tree", "ztoc",
		},
		"the daemon puts store, origin, planner and peers together; it knows no scheduler and no configuration file",
	},
	"agent/snapshotter/snapshottertest": {
		nil,
		"it asks as containerd does, and knows nothing of who answers",
	},
	"agent/snapshotter":        {[]string{"internal/await", "internal/panics"}, "containerd's snapshotter with one thing changed: how images are mounted it asks through an interface that it owns"},
	"configs":                  {nil, "files for administrators, and nothing else"},
	"configs/kubernetes/image": {[]string{"tests/images"}, "the image is written as test images are"},
	"configs/runtimes":         {nil, "what is changed in a runtime's configuration is a function of text: files are the command's business"},
	"agent/runtime/cdi":        {nil, "what vendors say of their devices is text: who makes mounts of it is the caller's business"},
	"agent/runtime":            {[]string{"internal/hostpath"}, "running a command over a root is about namespaces, not about images"},
	"peer":                     {[]string{"jobhooks/hostlist", "ztoc"}, "the swarm carries bytes and asks through interfaces that it owns: it knows no plan, no store and no agent"},
	"peer/peertest":            {[]string{"peer", "ztoc"}, "a conformance suite knows the interface it is about and nothing more"},
	"cmd/step":                 {[]string{"agent/runtime", "cmd/internal/sharedfs"}, "it is there to start sooner than muster does"},
	"cmd":                      {[]string{"agent/runtime"}, "cmd/internal is linked into cmd/step, which has to start quickly"},
	"cmd/muster": {
		[]string{
			"agent/origin", "agent/store", "agent/fetch", "agent/image", "agent/runtime", "agent/runtime/cdi",
			"agent", "agent/control", "agent/mirror", "peer", "planner", "jobhooks", "jobhooks/flux", "jobhooks/hostlist", "jobhooks/slurm", "configs", "configs/runtimes",
			"lazyfs", "lazyfs/tree", "lazyfs/mountd", "ztoc", "costmodel", "report", "chart", "tests/registry", "cmd/internal/sharedfs",
		},
		"the command puts packages together; the demo alone uses the test registry",
	},
}

// parent is the package that an internal package is part of, and whose import rule it shares.
func parent(path string) string {
	p, _, _ := strings.Cut(path, "/internal/")
	return p
}

// owners says where an outside library may be imported, tests and everything under tests/ included
// where it says so.
var owners = []struct {
	library string
	in      []string
	tests   bool // may *_test.go files and packages under tests/ use it too
	why     string
}{
	{"github.com/hanwen/go-fuse", []string{"lazyfs", "tests/internal/parallelfs"}, false, "the FUSE protocol is lazyfs' subject alone; the other is a file server for tests"},
	{"github.com/google/go-containerregistry", []string{"agent/origin"}, true, "only origin talks to registries, so only origin has to get tokens and redirects right"},
	{"github.com/klauspost/compress", []string{"ztoc", "lazyfs/squash"}, true, "ztoc decompresses layers, and squash compresses its own blocks"},
	{"github.com/google/flatbuffers", []string{"ztoc"}, false, "SOCI's file format is ztoc's subject alone"},
	{"github.com/hashicorp/memberlist", []string{"peer"}, false, "membership is one file of peer; nothing else needs gossip to be up"},
	{"google.golang.org/grpc", []string{"peer", "cmd/muster/internal/admin/containerd", "agent/control", "agent/internal/daemon/containerd/client", "agent/snapshotter", "agent/snapshotter/snapshottertest", "tests/containerd/node"}, false, "gRPC carries questions: between hosts, on the local socket, and containerd's"},
	{"github.com/containerd/containerd", []string{"cmd/muster/internal/admin/containerd", "agent/internal/daemon/containerd/client", "agent/snapshotter", "agent/snapshotter/snapshottertest"}, true, "only the snapshotter, its installer and its client speak with containerd; tests pull as it does"},
	{"go.etcd.io/bbolt", []string{"agent/snapshotter"}, false, "containerd's packages keep their snapshots in it, and nothing else needs a database"},
	{"golang.org/x/sync/errgroup", []string{"cmd/muster", "internal/panics", "lazyfs/squash", "peer"}, true, "in an agent, a goroutine's panic must fail only its request"},
	{"github.com/prometheus", []string{"agent", "internal/cpuload"}, false, "only the agent exports metrics, and cpuload reads /proc"},
	{"github.com/spf13/cobra", []string{"cmd/muster"}, false, "flags and commands live in cmd and nowhere else"},
	{"github.com/spf13/pflag", []string{"cmd/muster"}, false, "flags and commands live in cmd and nowhere else"},
	{"go.yaml.in/yaml", []string{"agent/runtime/cdi", "cmd/muster"}, true, "only the command and the CDI reader parse files that users write"},
	{"github.com/spf13/viper", []string{"cmd/muster"}, false, "the configuration file is known to cmd only"},
}

// What these packages must not import, even indirectly. Only cmd/step is a program of its own: a mount's process is the
// whole muster binary, so for the others this limits dependencies, not memory.
var notLinked = map[string][]string{
	"lazyfs/mountd":        {"github.com/google/go-containerregistry", "github.com/hashicorp/memberlist", "github.com/prometheus", "github.com/containerd/containerd/v2"},
	"lazyfs":               {"net/http"},
	"agent/internal/swarm": {module + "lazyfs/mountd", "github.com/containerd/containerd"},
	"cmd/step":             {"net/http", "google.golang.org/grpc"},
	"ztoc":                 {"net", "net/http"},
}

type pkg struct {
	ImportPath                               string
	Imports, TestImports, XTestImports, Deps []string
}

func list(t *testing.T) []pkg {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", "list", "-json=ImportPath,Imports,TestImports,XTestImports,Deps", module+"...")
	cmd.Dir = "../.."
	out, err := cmd.Output()
	if err != nil {
		var exit *exec.ExitError
		if errors.As(err, &exit) {
			t.Fatalf("go list: %v\n%s", err, exit.Stderr)
		}
		t.Fatal(err)
	}
	var all []pkg
	for d := json.NewDecoder(strings.NewReader(string(out))); ; {
		var p pkg
		if err := d.Decode(&p); err == io.EOF {
			break
		} else if err != nil {
			t.Fatal(err)
		}
		p.ImportPath = strings.TrimPrefix(p.ImportPath, module)
		all = append(all, p)
	}
	if len(all) < 3 {
		t.Fatalf("go list found only %d packages", len(all))
	}
	return all
}

func TestArrows(t *testing.T) {
	for _, p := range list(t) {
		if strings.HasPrefix(p.ImportPath, "tests/") {
			continue // what tests are made of may use everything
		}
		rule, known := allowed[parent(p.ImportPath)]
		if !known {
			t.Errorf("package %s is not in the list: say in docs/internals/design.md what it is for, and here what it may import", p.ImportPath)
			continue
		}
		for _, i := range p.Imports {
			ours, ok := strings.CutPrefix(i, module)
			own := strings.HasPrefix(ours, parent(p.ImportPath)+"/internal/") || strings.HasPrefix(ours, "internal/") && rule.imports != nil
			if ok && !own && !slices.Contains(rule.imports, ours) {
				t.Errorf("%s imports %s: %s", p.ImportPath, ours, rule.why)
			}
		}
	}
}

func TestOneLibraryOneOwner(t *testing.T) {
	under := func(importPath, library string) bool {
		return importPath == library || strings.HasPrefix(importPath, library+"/")
	}
	for _, p := range list(t) {
		for _, o := range owners {
			product := slices.ContainsFunc(p.Imports, func(i string) bool { return under(i, o.library) })
			test := slices.ContainsFunc(slices.Concat(p.TestImports, p.XTestImports), func(i string) bool { return under(i, o.library) })
			if strings.HasPrefix(p.ImportPath, "tests/") {
				product, test = false, product || test
			}
			if slices.Contains(o.in, p.ImportPath) || slices.Contains(o.in, parent(p.ImportPath)) {
				continue
			}
			if product || (test && !o.tests) {
				t.Errorf("%s imports %s, which belongs to %s: %s", p.ImportPath, o.library, strings.Join(o.in, ", "), o.why)
			}
		}
	}
}

func TestNotLinked(t *testing.T) {
	for _, p := range list(t) {
		for _, d := range p.Deps {
			for _, bad := range notLinked[p.ImportPath] {
				if d == bad || (strings.Contains(bad, ".") && strings.HasPrefix(d, bad)) {
					t.Errorf("%s links %s, which it must not: a mount needs no registry or cluster code, the swarm neither mounts nor containerd, a step begins soon, and ztoc touches no network", p.ImportPath, d)
				}
			}
		}
	}
}
