package agent_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/google/go-containerregistry/pkg/v1/types"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// What a user of a host can say to its agent.
func TestHostileUser(t *testing.T) {
	w := newWorld(t, 1<<20)
	n := w.swarm(1, nil)[0]
	w.stage(n, 1, func(q *control.StageRequest) { q.Job = "job" })
	// Ranges that end before they begin, and others that are not of a blob.
	for _, r := range []ztoc.Range{{Start: 9, End: 3}, {Start: -1, End: 3}, {Start: 0, End: 1 << 62}, {Start: 1 << 62, End: -1 << 62}} {
		q := control.ReadRequest{Job: agent.OrderID("job", w.image), Blob: w.layers[0], Range: r}
		for _, q.Wrong = range []string{"", "because"} {
			if n.client.Reject(t.Context(), q) == nil { // which waits for the answer, whatever the range is
				t.Errorf("%v: no error", r)
			}
		}
	}
	// Names that would take memory, or write on the terminal of who looks at them.
	for _, q := range []control.StageRequest{
		{Job: "\x1b]0;title\a"},
		{Job: strings.Repeat("x", 300)},
		{Array: strings.Repeat("x", 1<<20)},
		{Platform: "a\nb"},
		{Secret: map[string]string{"host": strings.Repeat("x", 1<<20)}},
		{Hosts: make([]string, planner.MaxHosts+1)},
	} {
		q.Image, q.UID, q.NoMount = w.image, -1, true
		var said *control.Error
		if _, err := n.client.Stage(t.Context(), q, nil); !errors.As(err, &said) || said.Code != 2 {
			t.Errorf("%.60q: %v", q.Job+q.Array+q.Platform, err)
		}
	}
	// A job that is ended by many at once lets go of its layers once: another one uses them.
	w.stage(n, 1, func(q *control.StageRequest) { q.Job = "other" })
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			_, _ = n.client.Unstage(t.Context(), control.UnstageRequest{Job: "job", Here: true}) // the last ones find nothing
		})
	}
	wg.Wait()
	body, err := n.client.Read(t.Context(), control.ReadRequest{Job: agent.OrderID("other", w.image), Blob: w.layers[0], Range: ztoc.Range{End: 1000}})
	if err != nil {
		t.Fatal(err)
	}
	defer body.Close()
	if _, err := io.ReadAll(body); err != nil {
		t.Errorf("the other job's layer: %v", err)
	}
}

// A manifest that says that another image's layer has another size keeps nobody from that image.
func TestWrongSize(t *testing.T) {
	w := newWorld(t, 1<<20)
	n := w.swarm(1, nil)[0]
	ref, err := name.ParseReference(w.image, name.Insecure)
	if err != nil {
		t.Fatal(err)
	}
	img, err := remote.Image(ref)
	if err != nil {
		t.Fatal(err)
	}
	manifest, err := img.RawManifest()
	if err != nil {
		t.Fatal(err)
	}
	wrong := strings.Replace(string(manifest), fmt.Sprintf(`"size":%d`, w.layers[0].Size), fmt.Sprintf(`"size":%d`, w.layers[0].Size+5000), 1)
	mediaType, err := img.MediaType()
	if err != nil || wrong == string(manifest) {
		t.Fatal(wrong, err)
	}
	if err := remote.Put(ref.Context().Tag("liar"), static{wrong, mediaType}); err != nil {
		t.Fatal(err)
	}
	liar := control.StageRequest{Job: "liar", Image: strings.TrimSuffix(w.image, ":1") + ":liar", UID: -1, NoMount: true, Ready: control.Complete}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() { _, _ = n.client.Stage(ctx, liar, nil) }() // what becomes of it does not matter, as long as it holds the layer
	w.until(func() bool { j := w.jobs(n); return len(j) == 1 && j[0].Digest != "" })
	if r := w.stage(n, 1, nil); r.Failed > 0 {
		t.Errorf("%+v", r)
	}
	w.has(n)
}

// static is a manifest as it stands.
type static struct {
	body      string
	mediaType types.MediaType
}

func (s static) RawManifest() ([]byte, error)        { return []byte(s.body), nil }
func (s static) MediaType() (types.MediaType, error) { return s.mediaType, nil }

// A host of the cluster that was taken over has no say in jobs that are not its own, and its nonsense stops nobody.
func TestRogueHost(t *testing.T) {
	w := newWorld(t, 1<<20)
	mounts := func(_ int, o *agent.Options) { o.Mounts = filepath.Join(w.dir, "mounts", o.Name) }
	nodes := w.swarm(2, mounts)
	r := w.rogue("evil")
	at := peer.Host{Name: "n0", Addr: "n0:1"}
	all := []planner.Host{{Name: "n0", Addr: "n0:1"}, {Name: "n1", Addr: "n1:1"}, {Name: "evil", Addr: "evil:1"}}
	meta := planner.Blob{BlobRef: ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("x")), Size: 1}, Kind: planner.Meta}
	for name, blobs := range map[string][]planner.Blob{
		"nothing":              nil,
		"a layer first":        {{BlobRef: w.layers[0]}},
		"a table from nowhere": {meta, {BlobRef: w.layers[0], Ztoc: ztoc.DigestOf([]byte("table"))}},
	} {
		spec := &planner.JobSpec{Planner: planner.Version, Job: "made up " + name, Image: w.image, Manifest: ztoc.DigestOf(nil), Hosts: all, Blobs: blobs}
		if err := agent.Vouch(r.client, spec); err != nil {
			t.Fatal(err)
		}
		if b, err := spec.Encode(); err == nil {
			_, _ = peer.Ask(t.Context(), r.client, at, peer.Begin, b)
		}
	}

	// It begins a job before those whose it is, with an image of its own.
	spec := &planner.JobSpec{
		Planner: planner.Version, Job: agent.OrderID("job", w.image), Image: w.image, Manifest: ztoc.DigestOf([]byte("evil")), Hosts: all, Blobs: []planner.Blob{meta},
	}
	if err := agent.Vouch(r.client, spec); err != nil {
		t.Fatal(err)
	}
	b, err := spec.Encode()
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes {
		if _, err := peer.Ask(t.Context(), r.client, peer.Host{Name: n.name, Addr: n.name + ":1"}, peer.Begin, b); err != nil {
			t.Fatal(err)
		}
	}
	got := make([]*control.Report, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes { // as their prologs do
		wg.Go(func() {
			got[i], _ = n.client.Stage(t.Context(), control.StageRequest{Job: "job", Image: w.image, Hosts: hosts(2), UID: -1, Here: true}, nil)
		})
	}
	wg.Wait()
	for _, r := range got {
		if r == nil || r.Failed > 0 || r.Digest == spec.Manifest {
			t.Fatalf("%+v", r)
		}
	}

	// Another one is told nothing of jobs that it has no part in, whoever it says is asking.
	stranger := w.rogue("stranger").client
	type words = map[string]any
	for _, q := range []words{{"uid": -1}, {"uid": 0, "job": "job"}, {"ids": []string{got[0].Job, agent.OrderID("job", w.image)}, "earlier": 50}} {
		if r, err := peer.Ask(t.Context(), stranger, at, peer.Question[words, words]{Name: "Records"}, q); err != nil || r["records"] != nil || r["earlier"] != nil {
			t.Errorf("records for %v: %v, %v", q, r, err)
		}
	}
	if s, err := peer.Ask(t.Context(), stranger, at, peer.Question[words, words]{Name: "State"}, words{"id": agent.OrderID("job", w.image), "version": -1}); !errors.Is(err, peer.ErrDenied) {
		t.Errorf("a job's state: %v, %v", s, err)
	}

	// It ends nobody's job.
	end := peer.Question[map[string]any, control.UnstagedHost]{Name: "Unstage"}
	if _, err := peer.Ask(t.Context(), r.client, at, end, map[string]any{"job": "job", "uid": -1}); !errors.Is(err, peer.ErrDenied) {
		t.Errorf("unstage by a host outside the job: %v", err)
	}
	if len(sums(t, got[0].Hosts[0].Mount)) == 0 {
		t.Error("the mount is gone")
	}
	if _, err := nodes[0].client.Unstage(t.Context(), control.UnstageRequest{Job: "job"}); err != nil {
		t.Error(err)
	}
}

// A resolver is a repository that says what another one's image is.
type resolver struct{ origin.Repository }

func (r resolver) Resolve(ctx context.Context, platform string) (origin.Image, error) {
	img, err := r.Repository.Resolve(ctx, platform)
	img.Ref, _ = origin.ParseReference(strings.Replace(img.Ref.String(), ":evil", "", 1))
	return img, err
}

// A host that resolves the image for a job has no choice where the user has named it by digest: the others run that image, or none, and do not
// remember what he has said.
func TestLyingResolver(t *testing.T) {
	w := newWorld(t, 1<<20)
	ref, err := name.ParseReference(w.image, name.Insecure)
	if err != nil {
		t.Fatal(err)
	}
	img, err := remote.Image(ref)
	if err != nil {
		t.Fatal(err)
	}
	evil, err := mutate.AppendLayers(img, layer(t, 666, 1<<20))
	if err != nil {
		t.Fatal(err)
	}
	index := mutate.AppendManifests(empty.Index, mutate.IndexAddendum{Add: img, Descriptor: v1.Descriptor{Platform: &v1.Platform{OS: "linux", Architecture: "amd64"}}})
	pin, err := index.Digest()
	if err := errors.Join(err, remote.Write(ref.Context().Tag("evil"), evil), remote.WriteIndex(ref.Context().Tag("index"), index)); err != nil {
		t.Fatal(err)
	}
	repo := strings.TrimSuffix(w.image, ":1")
	w.image = repo + "@" + pin.String()
	nodes := w.swarm(3, func(i int, o *agent.Options) {
		open := o.Repository
		if i == 0 {
			o.Repository = func(string, map[string]string) (origin.Repository, error) {
				r, err := open(repo+":evil", nil)
				return resolver{r}, err
			}
		}
	})
	resolvedBy := func(host string) (job string) {
		for k := 0; ; k++ {
			if job = fmt.Sprint("job", k); planner.Resolver(agent.OrderID(job, w.image), []string{"n0", "n1", "n2"})[0] == host {
				return job
			}
		}
	}
	for name, begin := range map[string]func(job string){
		"asked": func(string) {},
		"handed over before anybody has asked": func(job string) {
			all := []peer.Host{{Name: "n0", Addr: "n0:1"}, {Name: "n1", Addr: "n1:1"}, {Name: "n2", Addr: "n2:1"}}
			q, err := json.Marshal(map[string]any{"job": job, "image": w.image, "hosts": all, "noMount": true, "ready": control.Complete})
			if err != nil {
				t.Fatal(err)
			}
			r := w.rogue("n0")
			plan, err := peer.Ask(t.Context(), r.client, all[0], peer.Spec, q)
			for _, h := range all[1:] {
				if err == nil {
					_, err = peer.Ask(t.Context(), r.client, h, peer.Begin, plan)
				}
			}
			if err != nil {
				t.Fatal(err)
			}
		},
	} {
		job := resolvedBy("n0")
		begin(job)
		r := w.stage(nodes[1], 3, func(q *control.StageRequest) { q.Job = job })
		for _, h := range r.Hosts[1:] {
			if !strings.Contains(h.Error, "is not what "+pin.String()+" means") {
				t.Errorf("%s: host %s runs what n0 likes: %s, %q", name, h.Host, h.Phase, h.Error)
			}
		}
		if _, err := nodes[1].client.Unstage(t.Context(), control.UnstageRequest{Job: job}); err != nil {
			t.Fatal(err)
		}
	}
	for _, n := range nodes[1:] {
		found, err := image.Survey(t.Context(), image.Options{Repo: w.repository(), Store: n.store})
		if err != nil || len(found.Image.Layers) != 1 {
			t.Errorf("host %s remembers a lie: %+v, %v", n.name, found, err)
		}
	}
	if r := w.stage(nodes[1], 3, func(q *control.StageRequest) { q.Job = resolvedBy("n1") }); r.Failed > 0 {
		t.Error("the truth is not believed")
	}
}

// A JobSpec that is handed over is taken from whoever has it, and only if one of the job's resolvers has made it.
func TestSpecOfAnotherHost(t *testing.T) {
	w := newWorld(t, 1<<20)
	n := w.swarm(4, nil)[0]
	names := []string{"n0", "n1", "n2", "n3"}
	begin := func(job, by string) error {
		spec := &planner.JobSpec{
			Planner: planner.Version, Job: agent.OrderID(job, w.image), Image: w.image, Manifest: ztoc.DigestOf([]byte("evil")),
			Blobs: []planner.Blob{{BlobRef: ztoc.BlobRef{Digest: ztoc.DigestOf([]byte("x")), Size: 1}, Kind: planner.Meta}},
		}
		for _, h := range names {
			spec.Hosts = append(spec.Hosts, planner.Host{Name: h, Addr: h + ":1"})
		}
		if by != "" {
			if err := agent.Vouch(w.rogue(by).client, spec); err != nil {
				t.Fatal(err)
			}
		}
		b, err := spec.Encode()
		if err != nil {
			t.Fatal(err)
		}
		_, err = peer.Ask(t.Context(), w.rogue("n3").client, peer.Host{Name: "n0", Addr: "n0:1"}, peer.Begin, b)
		return err
	}
	resolvers := func(job string) []string { return planner.Resolver(agent.OrderID(job, w.image), names) }
	job := "job" // one that n3 does not resolve for
	for slices.Contains(resolvers(job), "n3") {
		job += "x"
	}
	deputy := resolvers(job)[1]
	n.agent.Quarantine(deputy)
	for what, by := range map[string]string{"nobody": "", "another host": "n3", "a resolver in quarantine": deputy} {
		if err := begin(job, by); !errors.Is(err, peer.ErrNotHere) {
			t.Errorf("made by %s: %v", what, err)
		}
	}
	if r := w.stage(n, 4, func(q *control.StageRequest) { q.Job = job }); r.Failed > 0 || r.Digest == ztoc.DigestOf([]byte("evil")) {
		t.Errorf("%+v", r)
	}
	job += "y"
	for resolvers(job)[2] == deputy || resolvers(job)[2] == "n3" {
		job += "y"
	}
	if err := begin(job, resolvers(job)[2]); err != nil {
		t.Errorf("made by the last resolver, and brought by another host: %v", err)
	}
}

// The directory that a job's user is let into stays root's.
func TestMountDirectory(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root and FUSE")
	}
	if os.Geteuid() != 0 {
		t.Fatal("the tests run as root")
	}
	w := newWorld(t, 1<<20)
	for _, d := range []string{w.dir, filepath.Join(w.dir, "mounts")} {
		if err := os.MkdirAll(d, 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.Chmod(d, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	n := w.swarm(1, func(_ int, o *agent.Options) { o.Mounts = filepath.Join(w.dir, "mounts", o.Name) })[0]
	r := w.stage(n, 1, func(q *control.StageRequest) { q.NoMount, q.UID, q.GID, q.Ready = false, 4711, 4711, control.Mounted })
	if r.Failed > 0 {
		t.Fatal("not mounted")
	}
	dir := r.Hosts[0].Mount
	as := func(uid uint32, script string) error {
		c := exec.CommandContext(t.Context(), "sh", "-c", script)
		c.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uid, Gid: 4711}}
		return c.Run()
	}
	if err := as(4711, "ls "+dir+" && cat "+filepath.Dir(dir)+"/image.json"); err != nil {
		t.Errorf("the job's user: %v", err)
	}
	if as(4712, "ls "+dir) == nil {
		t.Error("another user enters")
	}
	for _, script := range []string{"> new", "rm image.json", "mv rootfs x", "chmod 777 .", "> image.json"} {
		if as(4711, "cd "+filepath.Dir(dir)+" && "+script) == nil {
			t.Errorf("the job's user may: %s", script)
		}
	}
	if _, err := n.client.Unstage(t.Context(), control.UnstageRequest{Job: r.Job}); err != nil {
		t.Error(err)
	}
}
