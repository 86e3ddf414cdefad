package routes

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/parallelfs"
	"github.com/muster-hpc/muster/tests/internal/program"
	hostsetup "github.com/muster-hpc/muster/tests/internal/site"
	"github.com/muster-hpc/muster/tests/internal/tools"
	"github.com/muster-hpc/muster/tests/registry"
)

type schedulerName int

const (
	slurmName schedulerName = iota
	fluxName
	containerdName
)

// A siteKind is the configuration of a test cluster. Test cases that need the same configuration share one cluster.
type siteKind struct {
	schedulerName schedulerName
	agents        bool
	hasLocation   bool // index.location and policy.command are set
}

// A site is a cluster with a login node and compute nodes, which share the home directories and a parallel file system.
type site struct {
	siteKind
	*sites
	*lab.Lab
	scheduler scheduler
	login     *lab.Host
	nodes     []*lab.Host
	env       []string // the variables that the scheduler's commands need
}

const (
	siteNodes = several + 1
	// localDisk is the path at which each node mounts its own local disk.
	localDisk = "/srv"
	// programsImage is the name of an image that contains sh and md5sum, but no test data.
	programsImage = "programs"
)

var root = user{home: "/"}

// sites holds the resources that all sites share. It starts each site when a cell first needs that site.
type sites struct {
	t         *testing.T // the sites are shut down when this test ends
	dir       string
	muster    string
	apptainer string // Apptainer's installation directory
	files     *parallelfs.FS
	// All sites share one registry. Tests push images straight to the registry's address (sites.direct). Nodes pull images through their
	// site's proxy.
	registry http.Handler
	direct   string
	programs images.Blob // a layer with the programs that tasks use

	mu      sync.Mutex
	started map[siteKind]*site // nil for a site that has failed to start
}

func newSites(t *testing.T) *sites {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	s := &sites{t: t, apptainer: tools.Dir(t, "apptainer"), started: map[siteKind]*site{}}
	var err error
	// Avoid t.TempDir: other users cannot access that directory, and its path is too long for Slurm's socket names.
	s.dir, err = os.MkdirTemp("", "routes")
	must(err)
	t.Cleanup(func() { must(os.RemoveAll(s.dir)) })
	must(os.Chmod(s.dir, 0o755))
	s.muster = s.dir + "/muster"
	must(program.Install(s.muster))
	s.files, err = parallelfs.NewShared(1 + siteNodes)
	must(err)
	t.Cleanup(s.files.Close)
	entries, err := images.Programs("/bin/sh", "/usr/bin/md5sum")
	must(err)
	// Apptainer expects /etc/passwd and /etc/group in the image.
	s.programs = images.Layer(append(entries, images.File("etc/passwd", ""), images.File("etc/group", ""))...)
	s.registry, err = registry.NewHandler(s.dir+"/registry", registry.Options{Referrers: true})
	must(err)
	server := httptest.NewServer(s.registry)
	t.Cleanup(server.Close)
	s.direct = server.Listener.Addr().String()
	must(s.push(t.Context(), programsImage, t.TempDir(), images.Image{Layers: []images.Blob{s.programs}, Config: imageConfig}))
	must(s.writePolicyCommand())
	must(s.fillUsedCache(t.Context()))
	return s
}

// directRef returns an image reference that bypasses the lab's registry proxy. The test uses this reference to publish the image.
func (s *sites) directRef(name string) string { return s.direct + "/" + name + ":latest" }

// push writes an image to an OCI layout, and copies it from there to the registry.
func (s *sites) push(ctx context.Context, name, layout string, image images.Image) error {
	if err := images.WriteImage(layout, image); err != nil {
		return err
	}
	_, err := registry.Push(ctx, s.directRef(name), layout, "")
	return err
}

// get returns the site of the given kind. It fails t if the site cannot be started.
func (all *sites) get(t *testing.T, kind siteKind) *site {
	if kind.schedulerName == fluxName {
		skipWithoutFlux(t)
	}
	all.mu.Lock()
	defer all.mu.Unlock()
	s, tried := all.started[kind]
	if tried && s == nil {
		t.Fatal("the site has failed to start for an earlier cell")
	}
	if tried {
		return s
	}
	all.started[kind] = nil
	s = &site{siteKind: kind, sites: all}
	start := map[schedulerName]func(*testing.T) error{slurmName: s.startSlurm, fluxName: s.startFlux, containerdName: s.startContainerd}
	if err := start[kind.schedulerName](t); err != nil {
		t.Fatal(err)
	}
	all.started[kind] = s
	return s
}

// adopt assigns a newly created lab to the site. The lab's first host becomes the login node.
func (s *site) adopt(l *lab.Lab) error {
	s.Lab, s.login, s.nodes = l, l.Hosts[0], l.Hosts[1:]
	s.t.Cleanup(func() {
		logs, _ := filepath.Glob(l.Dir + "/h?/*agent*.log")
		for _, path := range logs {
			if log := readFile(path); s.t.Failed() {
				s.t.Logf("-- %s\n%s", path, log[max(0, len(log)-1000):])
			}
		}
		l.Close()
	})
	for _, h := range s.nodes {
		if err := s.copyUsedCache(h.Store(), root); err != nil {
			return err
		}
	}
	_, err := s.run(root, s.login, "chmod 755 "+l.Dir+"; install -d -m 1777 "+s.location())
	return err
}

// location returns the directory for published indexes. If hasLocation is true, the agents' index.location is set to this directory.
func (s *site) location() string { return s.Dir + "/indexes" }

// prepareNodes gives each of the lab's hosts a local disk, /dev/fuse and the parallel file system, and installs muster's files. It starts
// no agent.
func (s *site) prepareNodes(t *testing.T, stepProgram string) error {
	installed := s.Dir + "/installed"
	hostsetup.Make(t, "install", "PREFIX=/usr", "DESTDIR="+installed, "BIN="+s.muster, "STEP="+stepProgram)
	for _, h := range s.Hosts {
		script := fmt.Sprintf(`cp -a %s/usr /
			install -d -m 1777 %s/disk; mount --bind %[2]s/disk %s
			mknod -m 666 /run/fuse-device c 10 229; mount --bind /run/fuse-device /dev/fuse
			mkdir -p /etc/systemd/system/muster-agent.service.d
			printf '[Service]\nEnvironment=GOMAXPROCS=%s\n' >/etc/systemd/system/muster-agent.service.d/cores.conf`,
			installed, h.Dir, localDisk, nodeCores)
		if s.hasLocation {
			script += "\necho 'index: {location: " + s.location() + "}' >>/etc/muster/agent.yaml"
			script += "\necho 'policy: {command: " + s.policyCommand() + "}' >>/etc/muster/agent.yaml"
		}
		if _, err := s.run(root, h, script); err != nil {
			return err
		}
	}
	return s.files.Attach(s.Lab)
}

// setUpAgents runs 'muster setup controller' and 'muster setup node', as in the manual's quick start. It passes options to both commands.
func (s *site) setUpAgents(options string) error {
	for _, h := range s.Hosts {
		role := "node"
		if h == s.login {
			role = "controller"
		}
		if _, err := s.run(root, h, "muster setup "+role+" "+options); err != nil {
			return err
		}
	}
	return nil
}

// publisher runs a muster command outside the cluster, with an empty cache. This imitates an author who publishes an image.
func (s *site) publisher(c *cell, args ...string) {
	ctx, cancel := context.WithTimeout(c.t.Context(), bound)
	defer cancel()
	cmd := exec.CommandContext(ctx, s.muster, args...)
	home := c.t.TempDir()
	cmd.Env = []string{"HOME=" + home, "TMPDIR=" + home, "MUSTER_STORE_DIR=" + home + "/cache", "MUSTER_AGENT_SOCKET=" + home + "/none"}
	out, err := cmd.CombinedOutput()
	if err != nil {
		c.fatalf("muster %q: %v: %s", args, err, out)
	}
}
