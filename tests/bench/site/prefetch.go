package main

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

// These repositories have the image with only what SOCI would attach: without and with prefetch lists.
const (
	plainSOCI  = "soci"
	prefetched = "prefetch"
)

// prefetchLists counts a command's reads that wait for the registry, without and with SOCI's prefetch lists.
func (s *site) prefetchLists() error {
	without, withoutErr := s.waitingReads(plainSOCI, "without a list")
	with, withErr := s.waitingReads(prefetched, "with a list")
	if without > 0 { // earlier releases do not count them
		s.add("prefetch: with / without", with/without, "", 0.3)
	}
	return errors.Join(withoutErr, withErr)
}

func (s *site) waitingReads(repo, name string) (float64, error) {
	file := filepath.Join(s.Hosts[0].Dir, "report.json")
	t, err := s.runOnNewNode(repo, program{command: *command, flags: []string{"--report", file}})
	if err != nil {
		return 0, err
	}
	var report struct{ Server lazyfs.Stats }
	encoded, err := os.ReadFile(file)
	err = errors.Join(err, json.Unmarshal(encoded, &report))
	reads := float64(report.Server.FetchWaits)
	s.add("prefetch: first output, "+name, (t.start + t.load).Seconds(), "s", 0)
	s.add("prefetch: waiting reads, "+name, reads, "reads", 0)
	return reads, err
}

// pushSOCI fills both repositories from the index and the startup profile that muster has pushed.
func (i *image) pushSOCI(ctx context.Context, addr string) error {
	client, err := origin.New(origin.Options{})
	if err != nil {
		return err
	}
	defer client.Close()
	repos := map[string]origin.Repository{}
	for _, name := range []string{profiled, plainSOCI, prefetched} {
		text := addr + "/" + name + ":latest"
		_, pushErr := i.push(ctx, text, i.layout)
		ref, err := origin.ParseReference(text)
		if err == nil {
			repos[name], err = client.Repository(ref)
		}
		if err := errors.Join(pushErr, err); err != nil {
			return err
		}
	}
	img, err := repos[profiled].Resolve(ctx, "")
	if err != nil {
		return err
	}
	ztocs, lists, err := sociBlobs(ctx, repos[profiled], img)
	if err != nil {
		return err
	}
	return errors.Join(attach(ctx, repos[plainSOCI], img, ztocs), attach(ctx, repos[prefetched], img, slices.Concat(ztocs, lists)))
}

// sociBlobs returns SOCI's layer indexes of an image, and prefetch lists that cover its startup profile.
func sociBlobs(ctx context.Context, repo origin.Repository, img origin.Image) (ztocs, lists []images.Blob, _ error) {
	const layerKey = "com.amazon.soci.image-layer-digest"
	index, _, err := origin.FindIndex(ctx, repo, img)
	at := slices.IndexFunc(index.Others, func(d origin.Descriptor) bool { return d.MediaType == origin.MediaTypeProfile })
	if at < 0 {
		return nil, nil, errors.Join(errors.New("the image has no startup profile"), err)
	}
	encoded, readErr := origin.ReadBlob(ctx, repo, index.Others[at], index.Others[at].Size)
	profile, err := lazyfs.DecodeProfile(encoded)
	if err != nil {
		return nil, nil, errors.Join(readErr, err)
	}
	for n, l := range img.Layers {
		d, ok := index.Ztocs[l.Digest]
		if !ok {
			continue
		}
		encoded, readErr := origin.ReadBlob(ctx, repo, d, d.Size)
		z, err := ztoc.DecodeSOCI(encoded)
		if err != nil {
			return nil, nil, errors.Join(readErr, err)
		}
		ztocs = append(ztocs, images.NewBlob(d.MediaType, encoded).Annotate(layerKey, string(l.Digest)))
		lists = append(lists, images.NewBlob(origin.MediaTypePrefetch, prefetchList(z, n, profile)).Annotate(layerKey, string(l.Digest)))
	}
	return ztocs, lists, nil
}

// prefetchList lists the spans of a layer that a profile touches, by offset: a publisher would not know the order of the reads.
func prefetchList(z *ztoc.Ztoc, layer int, p lazyfs.Profile) []byte {
	var spans []map[string]int
	for n := range z.NumSpans() {
		out := z.Span(n).Out
		touches := func(r lazyfs.ProfileRange) bool { return r.Layer == layer && r.Start < out.End && out.Start < r.End }
		if slices.ContainsFunc(p.Ranges, touches) {
			spans = append(spans, map[string]int{"start_span": n, "end_span": n})
		}
	}
	list, _ := json.Marshal(map[string]any{"version": "1.0", "prefetch_spans": spans}) // only strings and numbers
	return list
}

// attach pushes a SOCI index with these blobs.
func attach(ctx context.Context, repo origin.Repository, img origin.Image, blobs []images.Blob) error {
	var pushed []images.Descriptor
	for _, b := range append([]images.Blob{images.NewBlob(origin.MediaTypeSOCIv1, []byte("{}"))}, blobs...) {
		if err := repo.PushBlob(ctx, ztoc.BlobRef{Digest: ztoc.Digest(b.Digest), Size: b.Size}, b.Open); err != nil {
			return err
		}
		pushed = append(pushed, b.Descriptor)
	}
	manifest, err := json.Marshal(map[string]any{
		"schemaVersion": 2, "mediaType": origin.MediaTypeManifest, "config": pushed[0], "layers": pushed[1:],
		"subject": images.NewBlob(img.MediaType, img.Manifest).Descriptor,
	})
	if err == nil {
		_, err = repo.PushManifest(ctx, origin.MediaTypeManifest, manifest, "")
	}
	return err
}
