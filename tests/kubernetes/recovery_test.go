package kubernetes

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/release"
	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

// A fleet is the cluster's nodes, with the chart installed afresh.
type fleet struct {
	site
	victims []victim
}

func newFleet(t *testing.T, q *queue) fleet {
	f := prepareFleet(t, q)
	f.install()
	return f
}

// prepareFleet returns nodes without muster. The containerd of node1 discards layers, as those of EKS and GKE do.
func prepareFleet(t *testing.T, q *queue) fleet {
	c := q.cluster(t)
	f := fleet{site: site{t, c, namespace(t, c)}}
	f.uninstall()
	image, _ := pushWorkload(t, c, lab.Public, 1<<20)
	for _, n := range c.Nodes() {
		v := victim{f.site, n.Name, image, new(workload)}
		f.victims = append(f.victims, v)
		f.on(n.Name, "cp "+containerdConfig+" /etc/original.toml; cp "+containerdConfig+" "+stockConfig+"; cp "+lab.SiteHosts+" "+stockHosts)
		t.Cleanup(func() {
			_, err := n.Run(context.Background(), "rm -rf /etc/containerd/conf.d; mv /etc/original.toml "+containerdConfig+"; "+resetHosts+
				"; systemctl restart containerd")
			check(t, err)
		})
		settings := v.runtime("runc") // in containerd 1, adding a runtime removes the default one
		if n.Name == "node1" {
			table := strings.Replace("[plugins.'"+v.plugin("images")+"']", "cri']", "cri'.containerd]", 1)
			settings += table + "\ndiscard_unpacked_layers = true\n"
		}
		f.on(n.Name, "cat >>"+stockConfig+" <<EOF\n"+settings+"EOF\n"+resetConfig+"; systemctl restart containerd")
	}
	return f
}

func (f fleet) install(values ...string) {
	f.upgrade(values...)
	f.startWitnesses()
}

func (f fleet) startWitnesses() {
	f.each("witness", func(v victim) { *v.witness = v.start(v.node, v.cached, "muster") })
}

// upgrade installs a version of muster that no node has yet.
func (f fleet) upgrade(values ...string) {
	program, err := os.ReadFile(musterBinary(f.T))
	check(f.T, err)
	next := filepath.Join(f.TempDir(), "muster")
	check(f.T, os.WriteFile(next, append(program, unique("version")...), 0o755))
	values = append([]string{"--reset-values", "--set", "failOpenAfter=60s,maxUnavailable=100%"}, values...)
	check(f.T, f.c.InstallChart(f.Context(), next, values...))
	f.rolledOut()
}

// uninstall removes the chart and the test's pods, and waits until nothing is left.
func (f fleet) uninstall() {
	_, err := f.c.Helm(f.Context(), "uninstall", lab.Release, "-n", lab.Namespace, "--ignore-not-found")
	check(f.T, err)
	f.deletePods()
	for _, n := range f.c.Nodes() {
		f.clean(n.Name)
	}
}

// leave uninstalls muster, and checks that pods start without it.
func (f fleet) leave() {
	f.uninstall()
	f.each("without muster", func(v victim) {
		v.on(v.node, "systemctl restart containerd")
		v.start(v.node, v.cached, "overlayfs")
		v.start(v.node, v.newImage(), "overlayfs")
	})
	f.deletePods()
}

func (f fleet) noEvictions() {
	if evicted := f.kubectl("get", "events", "-A", "--field-selector=reason=Evicted,involvedObject.namespace="+f.ns, "-o", "name"); evicted != "" {
		f.Errorf("evictions: %s", evicted)
	}
}

// each runs a subtest for each node, all at once. A failure ends the test.
func (f fleet) each(name string, do func(victim)) {
	faults := make([]fault, len(f.victims))
	for i := range faults {
		faults[i] = fault{name, do}
	}
	f.run(faults, func(victim) {})
}

// suffer causes one fault on each of the first nodes, all at once, and checks that these recover.
func (f fleet) suffer(faults ...fault) { f.run(faults, victim.recovers) }

func (f fleet) run(faults []fault, then func(victim)) {
	var wg sync.WaitGroup
	for i, fault := range faults {
		v := f.victims[i]
		wg.Go(func() {
			f.Run(v.node+" "+fault.name, func(t *testing.T) {
				v.T = t
				fault.cause(v)
				then(v)
			})
		})
	}
	wg.Wait()
	if f.Failed() {
		f.FailNow()
	}
}

func TestRecoveryAtBoot(t *testing.T) {
	f := newFleet(t, first)
	f.upgrade() // this image is pulled through the snapshotter
	f.suffer(configResetAtBoot, lateAddress, storeEmptyAtBoot)
	f.inOneCluster()
	f.suffer(etcLostAtBoot, keysLostAtBoot, databaseLostAtBoot)
	f.inOneCluster()
	f.leave()
}

// This is the test to run with each release of containerd, because they read their configuration differently.
func TestRecoveryFromOtherConfigurations(t *testing.T) {
	f := newFleet(t, first)
	f.upgrade()
	f.suffer(configResetAtBoot, runtimeWithSnapshotter, registryMirrorsFollowed)
	f.suffer(nvidiaToolkit, nvidiaToolkit, nvidiaToolkit)
	f.leave()
}

func TestRecoveryAcrossChangedValues(t *testing.T) {
	f := newFleet(t, first)
	f.suffer(nvidiaToolkit, nvidiaToolkit, registryMirrors)
	f.suffer(imageRolled, imageRolled, imageRolled)

	f.upgrade("--set", "config.containerd.require-lazy=true")
	f.upgrade("--set", "snapshotter=false") // this image has no index
	f.each("mirror only", func(v victim) { v.start(v.node, v.cached, "overlayfs") })
	f.upgrade()
	f.suffer(nvidiaToolkit, mirrorsCleared, nvidiaToolkit)
	f.leave()
}

func TestRecoveryFromFailingAgent(t *testing.T) {
	f := newFleet(t, second)
	f.suffer(agentBroken, agentFrozen, databaseLost)
	f.leave()
}

// The chart of the release is upgraded under running pods, after nvidia-ctk has rewritten containerd's settings on one node.
func TestUpgradeFromRelease(t *testing.T) {
	f := prepareFleet(t, first)
	chart := filepath.Join(release.Source(t), "configs/kubernetes/chart")
	check(t, f.c.InstallChartFrom(t.Context(), chart, release.Binary(t), "--reset-values"))
	f.rolledOut()
	f.startWitnesses()
	f.run([]fault{nvidiaToolkit}, func(victim) {})
	containerd := f.on("node2", runtimePID)

	f.upgrade()
	f.each("upgraded", victim.recovers)
	f.inOneCluster()
	if f.on("node2", runtimePID) != containerd {
		t.Error("containerd was restarted")
	}
	f.suffer(agentKilled, configResetAtBoot) // the release's agent has pulled the new version's image lazily
	f.leave()
}

// TestRecoveryFromRandomEvents takes its seed from MUSTER_SEED.
func TestRecoveryFromRandomEvents(t *testing.T) {
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("MUSTER_SEED"), "1"), 10, 64)
	check(t, err)
	random := rand.New(rand.NewPCG(seed, 0))
	faults := []fault{
		configResetAtBoot, etcLostAtBoot, lateAddress, storeEmptyAtBoot, keysLostAtBoot, plainReboot, nvidiaToolkit, runtimeWithSnapshotter,
		registryMirrors, mirrorsCleared, agentKilled, agentBroken, imageRemoved, imageRolled, passwordExpired, passwordExpiredAtBoot,
	}
	f := newFleet(t, second)
	events := 0
	for events < 50 {
		if random.IntN(6) == 0 {
			f.upgrade()
			f.each("upgrade", victim.recovers)
			events++
		}
		round := make([]fault, len(f.victims))
		for i := range round {
			round[i] = faults[random.IntN(len(faults))]
		}
		f.suffer(round...)
		events += len(round)
	}
	t.Logf("%d events with seed %d", events, seed)
	f.leave()
}

// A container fills the disk, which also has a removed image's layer. Kubelet's own thresholds are the default ones.
func TestImageCollectionPreventsEviction(t *testing.T) {
	const node, kubelet = "node3", "/var/lib/kubelet/config.yaml"
	f := prepareFleet(t, first)
	f.removeImages(node)
	f.on(node, `mkdir /var/lib/muster; mount -t tmpfs -o size=600m tmpfs /var/lib/muster
		cp `+kubelet+` /etc/kubelet.original
		printf 'imageMinimumGCAge: 1s\nevictionPressureTransitionPeriod: 1s\n' >>`+kubelet+`
		systemctl restart kubelet`)
	f.install("--set", "config.store.quota=400MiB")
	v := f.victims[2]
	one, two, top := v.pushVersions(120 << 20)
	old := f.start(node, one, "muster")
	waitComplete(t, one, f.c.Node(node))
	w := f.start(node, two, "muster")
	f.kubectl("delete", "pod", "-n", f.ns, old.name)
	f.on(node, "systemctl restart kubelet") // it spares images that it has just noticed, and looks only every five minutes

	free, err := strconv.Atoi(f.on(node, "df --output=avail -B1 /var/lib/muster | tail -n1"))
	check(t, err)
	f.exec(w, fmt.Sprintf("head -c %d /dev/zero >/fill", free-60<<20))
	f.await(func() error {
		return v.try("! grep -r " + top + " /var/lib/muster/pins && [ $(df --output=pcent /var/lib/muster | tr -dc 0-9) -le 80 ]")
	})
	f.undisturbed(w)
	f.undisturbed(*v.witness)
	f.noEvictions()

	_, err = f.c.Helm(t.Context(), "uninstall", lab.Release, "-n", lab.Namespace)
	check(t, err)
	f.deletePods()
	f.await(func() error { return v.try("test ! -e /opt/muster; umount /var/lib/muster; rmdir /var/lib/muster") })
	f.on(node, "mv /etc/kubelet.original "+kubelet+"; systemctl restart kubelet")
	f.leave()
}

// The configuration of k3s and RKE2 is generated at each start, so only hosts.toml can be edited.
func TestGeneratedConfiguration(t *testing.T) {
	f := prepareFleet(t, first)
	v := f.victims[1]
	const certs = "/var/lib/rancher/certs.d"
	f.on(v.node, "sed -i -e '1i # File generated by k3s. DO NOT EDIT. Use config.toml.tmpl instead.' -e 's,/etc/containerd/certs.d,"+certs+",' "+stockConfig+
		"; "+resetConfig+"; mkdir -p /var/lib/rancher; mv /etc/containerd/certs.d "+certs+"; systemctl restart containerd")
	before := f.on(v.node, runtimePID)
	f.upgrade()
	v.awaitEvent("MirrorOnly", "is generated at each start")

	// Such a node also rewrites the files of the registries that it knows.
	hosts := certs + "/" + lab.Public + "/hosts.toml"
	f.on(v.node, "cp "+stockHosts+" "+hosts)
	f.await(func() error { return v.try("grep -q 127.0.0.1:746 " + hosts) })
	f.start(v.node, v.cached, "overlayfs")
	f.usesMirror(v.cached)
	f.on(v.node, "/opt/muster/bin/muster install containerd --check; cmp "+stockConfig+" "+containerdConfig)
	f.uninstall()
	f.on(v.node, "! grep 127.0.0.1 "+hosts+" && rm -r /var/lib/rancher")
	if f.on(v.node, runtimePID) != before {
		t.Error("containerd was restarted")
	}
}
