package main

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/ztoc"
)

// These repositories have the image with only what SOCI would attach: without and with prefetch lists.
const (
	plainSOCI  = "soci"
	prefetched = "prefetch"
)

// prefetchLists counts a job's reads that wait for the registry, without and with SOCI's prefetch lists.
func (s *site) prefetchLists() error {
	var reads [2]float64
	for i, repo := range []string{plainSOCI, prefetched} {
		j, _, err := s.start(repo, repo, s.Hosts[:1])
		if err != nil {
			return err
		}
		n, err := slowReads(s.Hosts[0].Store())
		if err := errors.Join(err, s.resetAfter(j)); err != nil {
			return err
		}
		reads[i] = float64(n)
	}
	s.add("prefetch: waiting reads, without a list", reads[0], "reads", 0)
	s.add("prefetch: waiting reads, with a list", reads[1], "reads", 0)
	s.add("prefetch: with / without", reads[1]/max(reads[0], 1), "", 0.3)
	return nil
}

// slowReads counts the reads from a cache's mounts that may have lasted as long as a request to the registry.
func slowReads(cache string) (int64, error) {
	st, err := store.Open(cache, store.Options{})
	if err != nil {
		return 0, err
	}
	defer st.Close()
	activity, fast := st.Activity(), int64(0)
	for bound, n := range activity.ReadWaitWithin {
		if bound <= latency {
			fast = max(fast, n)
		}
	}
	return activity.ReadWaits - fast, nil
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
