package apptainer

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"testing"
	"time"

	"github.com/muster-hpc/muster/internal/interval"
	"github.com/muster-hpc/muster/ztoc"
)

// someRanges is a Source that has some ranges of its content.
type someRanges struct {
	content []byte
	present []ztoc.Range
}

func (s someRanges) Missing(r ztoc.Range) []ztoc.Range {
	_, missing := interval.Split([]ztoc.Range{r}, s.present)
	return missing
}

func (s someRanges) ReadAt(p []byte, off int64) error {
	copy(p, s.content[off:])
	return nil
}

func resume(t *testing.T, c Cache, content []byte) *Partial {
	t.Helper()
	p, err := Entry{c, []string{"oci-tmp/image"}}.ResumeBlob(ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))})
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func never() bool { return false }

// Each job adds a range and is killed. Some of them have corrupt data.
func TestPartialCollectsRangesAndIsCorrected(t *testing.T) {
	for seed := range uint64(20) {
		rng, cache := rand.New(rand.NewPCG(seed, 0)), newEntry(t).Cache
		content := make([]byte, 1+rng.IntN(200_000))
		_, _ = rand.NewChaCha8([32]byte{byte(seed)}).Read(content)
		var written []ztoc.Range
		for range rng.IntN(6) {
			start := rng.Int64N(int64(len(content)))
			r := ztoc.Range{Start: start, End: start + 1 + rng.Int64N(int64(len(content))-start)}
			src := someRanges{bytes.Clone(content), []ztoc.Range{r}}
			src.content[start] ^= byte(rng.IntN(2))
			p := resume(t, cache, content)
			defer p.Close()
			if err := p.Fill(src, never); err != nil {
				t.Fatal(err)
			}
			written = interval.Union(append(written, r))
		}
		for _, r := range written {
			if d := ztoc.DigestOf(content); !cache.HasRange(d, r) || cache.HasRange(d, ztoc.Range{Start: r.Start, End: r.End + 1}) {
				t.Errorf("seed %d: the cache does not have exactly %v", seed, r)
			}
		}
		p := resume(t, cache, content)
		file, err := p.Commit(func(w io.Writer) error {
			_, err := w.Write(content)
			return err
		})
		if got, _ := os.ReadFile(file); err != nil || !bytes.Equal(got, content) {
			t.Errorf("seed %d: the committed file differs: %v", seed, err)
		}
		p.Remove()
	}
}

// The second job was suspended, and the first has taken over its lock.
func TestCommittedBlobIsNotWrittenAgain(t *testing.T) {
	cache, content := newEntry(t).Cache, []byte("a layer")
	first, second := resume(t, cache, content), resume(t, cache, content)
	defer second.Close()
	whole := []ztoc.Range{{End: int64(len(content))}}
	blob := cache.BlobPath(ztoc.DigestOf(content))
	if err := errors.Join(first.Fill(someRanges{content, whole}, never), os.Rename(first.dataPath(), blob)); err != nil {
		t.Fatal(err)
	}
	first.Close() // it is killed before Remove
	err := second.Fill(someRanges{[]byte("corrupt"), whole}, never)
	if got, _ := os.ReadFile(blob); err == nil || !bytes.Equal(got, content) {
		t.Errorf("the blob is %q: %v", got, err)
	}
	if err := os.Remove(blob); err != nil {
		t.Fatal(err)
	}
	third := resume(t, cache, content)
	defer third.Close()
	if cache.HasRange(ztoc.DigestOf(content), whole[0]) {
		t.Error("the log has outlived its data")
	}
}

func TestImagesWithOneLayerReadEachOthersParts(t *testing.T) {
	cache, content := newEntry(t).Cache, []byte("a layer")
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))}
	parts := []ztoc.Range{{End: 2}, {Start: 3, End: 5}}
	for i, e := range []Entry{{cache, []string{"oci-tmp/image"}}, {Cache: cache}} {
		p, err := e.ResumeBlob(ref)
		if err != nil {
			t.Fatal(err)
		}
		defer p.Close()
		if err := p.Fill(someRanges{content, parts[i : i+1]}, never); err != nil || len(p.present) != 1 {
			t.Errorf("it has %v: %v", p.present, err)
		}
	}
	if !cache.HasRange(ref.Digest, parts[0]) || !cache.HasRange(ref.Digest, parts[1]) {
		t.Error("a part is not found")
	}
}

func TestOldPartialsAreRemoved(t *testing.T) {
	cache := newEntry(t).Cache
	p := resume(t, cache, []byte("a layer"))
	p.Close()
	for _, age := range []time.Duration{partialTTL / 2, 2 * partialTTL} {
		cache.removeOldPartials(time.Now().Add(age))
		if _, err := os.Stat(p.dir); (err == nil) != (age < partialTTL) {
			t.Errorf("after %v: %v", age, err)
		}
	}
}

func FuzzDecodeLog(f *testing.F) {
	f.Add([]byte("\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x09torn"))
	f.Fuzz(func(t *testing.T, log []byte) {
		end := int64(-1)
		for _, r := range decodeLog(log) {
			if r.Empty() || r.Start <= end {
				t.Fatalf("%v follows %d", r, end)
			}
			end = r.End
		}
	})
}

func TestDownloadCompletesATruncatedBlob(t *testing.T) {
	c, content := Cache(t.TempDir()), []byte("a whole blob")
	ref := ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))}
	err := errors.Join(os.MkdirAll(c.Blobs(), 0o700), os.Mkdir(c.workDir(), 0o700), os.WriteFile(c.BlobPath(ref.Digest), content[:4], 0o600))
	p, resumeErr := Entry{Cache: c}.ResumeBlob(ref)
	if err != nil || resumeErr != nil {
		t.Fatal(err, resumeErr)
	}
	err = p.write(content[4:], 4, false)
	p.Close()
	if err != nil || !c.HasRange(ref.Digest, ztoc.Range{End: 4}) || !c.HasRange(ref.Digest, ztoc.Range{Start: 4, End: ref.Size}) {
		t.Errorf("the next job lacks a part of the blob: %v", err)
	}
}
