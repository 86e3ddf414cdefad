package kubernetes

import (
	"encoding/json"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/report"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

// pushMultiPlatform is like pushWorkload for an index of two platforms, whose digest is not the one that agents record.
func pushMultiPlatform(t *testing.T, c *lab.Cluster) (ref string, size int64) {
	t.Helper()
	ref, dir := lab.Public+"/"+unique("view")+":1", t.TempDir()
	image, err := lab.Workload(ref)
	check(t, err)
	var manifests []images.Descriptor
	for _, arch := range []string{"s390x", runtime.GOARCH} {
		image.Platform = images.Platform{OS: "linux", Architecture: arch}
		d, err := images.AddImage(dir, image)
		check(t, err)
		d.Platform = new(image.Platform)
		manifests = append(manifests, d)
	}
	index := images.NewBlob(images.MediaIndex, images.IndexJSON(manifests...))
	check(t, images.AddBlob(dir, index))
	check(t, images.WriteTag(dir, index.Descriptor))
	check(t, c.Push(t.Context(), ref, dir))
	return ref, image.Layers[0].Size
}

func TestJobReport(t *testing.T) {
	c := withChart(t)
	ns := namespace(t, c)
	muster := func(args ...string) string {
		t.Helper()
		var stderr strings.Builder
		cmd := c.Command(t.Context(), musterBinary(t), append([]string{"report", "-n", ns, "--agent-socket", filepath.Join(scratch, "none")}, args...)...)
		cmd.Stderr = &stderr
		out, err := cmd.Output()
		if err != nil {
			t.Fatalf("muster report %q: %v: %s", args, err, &stderr)
		}
		return string(out)
	}
	reportOf := func(args ...string) *report.Report {
		t.Helper()
		var all []*report.Report
		check(t, json.Unmarshal([]byte(muster(append(args, "--json")...)), &all))
		if len(all) != 1 || all[0].Nodes != 3 || all[0].Ready != 3 {
			t.Fatalf("want one report with three ready nodes:\n%s", muster(args...))
		}
		return all[0]
	}

	// Like a MiniCluster, the Job has an init container with an image of its own.
	app, appSize := pushWorkload(t, c, lab.Public, 16<<20)
	view, viewSize := pushMultiPlatform(t, c)
	check(t, c.PushIndex(t.Context(), musterBinary(t), app))
	initContainer := fmt.Sprintf(`initContainers: [{name: view, image: %q, command: [sleep, "2"]}]`, view)
	before := time.Now().Truncate(time.Second)
	pods := runJob(t, c, ns, "cold", app, initContainer)
	waitComplete(t, app, c.Nodes()...)
	waitComplete(t, view, c.Nodes()...)

	page := filepath.Join(t.TempDir(), "job.html")
	text := muster("job/cold", "--detail", "--html", page)
	t.Log("\n" + text)
	r, size := reportOf("minicluster/cold"), appSize+viewSize
	if r.Size != size || r.Layers != 3 || r.Began.Before(before) || r.Instance != lab.InstanceType {
		t.Errorf("%d bytes in %d layers on %s at %v; want %d in 3 on %s after %v", r.Size, r.Layers, r.Instance, r.Began, size, lab.InstanceType, before)
	}
	var sent int64
	for _, ref := range []string{app, view} {
		n, err := c.BlobBytes(ref)
		check(t, err)
		sent += n
	}
	near := func(got, want int64) bool { return math.Abs(float64(got-want)) < 0.03*float64(size) } // indexes are blobs too
	if !near(r.Bytes.Origin, sent) {
		t.Errorf("%d bytes from the registry, which has sent %d", r.Bytes.Origin, sent)
	}
	var last time.Time
	for _, p := range pods {
		if at := p.Status.ContainerStatuses[0].State.Terminated.StartedAt; at.After(last) {
			last = at
		}
	}
	if want := last.Sub(r.Began).Seconds(); r.Makespan < max(want, 2) || r.Makespan >= want+1 {
		t.Errorf("makespan %.2f s, but the last container started after %.0f s", r.Makespan, want)
	}
	for _, h := range r.Hosts {
		if got := h.Bytes.Origin + h.Bytes.Peer + h.Bytes.Store; got < size || got > size+size/10 {
			t.Errorf("%s got %+v of %d bytes", h.Host, h.Bytes, size)
		}
		if mounted := h.Phases["mounted"]; mounted < h.Start+2 || mounted > h.Start+h.Took {
			t.Errorf("%s ran after %.2f s, with phases %v", h.Host, h.Start+h.Took, h.Phases)
		}
	}
	if r.NodeSeconds <= 0 || r.Hosts[0].StartWait > r.Hosts[0].Took-1 {
		t.Errorf("the init container counts as waiting, or the images do not: %+v", r.Hosts)
	}
	price := costmodel.BuiltinCatalogue().Find(lab.InstanceType).Price
	if r.Money == nil || math.Abs(r.Money.Total-r.NodeSeconds*price/3600) > 1e-9 {
		t.Errorf("cost %+v of %.2f node-seconds at $%g", r.Money, r.NodeSeconds, price)
	}
	html, err := os.ReadFile(page)
	check(t, err)
	for _, want := range []string{ns + "/cold", app, view, "node1", "node2", "node3", lab.InstanceType} {
		if !strings.Contains(text, want) || !strings.Contains(string(html), want) {
			t.Errorf("the text or the page lacks %q", want)
		}
	}

	// The second Job finds the images on its nodes, and changes nothing in the report of the first.
	runJob(t, c, ns, "warm", app, initContainer)
	if warm := reportOf("job/warm", "--price", "3"); warm.Bytes.Store != 3*size || warm.Bytes.Origin+warm.Bytes.Peer != 0 || warm.Money.PerHour != 3 {
		t.Errorf("second Job: %+v, %+v; want %d bytes cached at $3", warm.Bytes, warm.Money, 3*size)
	}
	// Agents convert their records to the wall clock for each request, so times vary slightly.
	if again := reportOf("job/cold"); again.Bytes.Sources != r.Bytes.Sources || math.Abs(again.Makespan-r.Makespan) > 0.1 {
		t.Errorf("the first Job now has %+v in %.2f s; it had %+v in %.2f s", again.Bytes, again.Makespan, r.Bytes, r.Makespan)
	}
}
