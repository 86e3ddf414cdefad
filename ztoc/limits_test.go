package ztoc

import (
	"archive/tar"
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"
)

func TestVeryRegularEntriesAreKept(t *testing.T) {
	entries := make([]Entry, 400_000)
	for i := range entries {
		entries[i] = Entry{Name: fmt.Sprintf("d%04d/f%03d", i/1000, i%1000), Type: TypeReg, Offset: int64(i+1) * tarBlock}
	}
	table, err := packEntries(entries)
	if err = errors.Join(err, table.check()); err != nil {
		t.Fatal(err)
	}
	if got, err := table.decode(); err != nil || len(got) != len(entries) || got[len(got)-1].Name != "d0399/f999" {
		t.Errorf("%d entries, %v", len(got), err)
	}
}

func TestMemoryEstimateCountsSharedPrefixes(t *testing.T) {
	entries := make([]Entry, 1000)
	for i := range entries {
		entries[i].Name = fmt.Sprint(strings.Repeat("d/", 2000), i)
	}
	table, err := packEntries(entries)
	if got := table.memory(100 << 20); err != nil || got < 4e6 || got > 5e6 {
		t.Errorf("%d bytes for 4 MB of names, %v", got, err)
	}
}

// noiseTar is an archive with one incompressible file.
func noiseTar(t *testing.T, size int64) []byte {
	t.Helper()
	var b bytes.Buffer
	if err := tar.NewWriter(&b).WriteHeader(&tar.Header{Name: "f", Size: size}); err != nil {
		t.Fatal(err)
	}
	body := make([]byte, size+2*tarBlock)
	rand.NewChaCha8([32]byte{}).Read(body[:size])
	return append(b.Bytes(), body...)
}

func TestExceededLimitIsNotCorruption(t *testing.T) {
	blob := noiseTar(t, 4<<20)
	w := newEntryWriter()
	defer w.abandon()
	w.n = maxEntries
	o := BuildOptions{SpanSize: DefaultSpanSize, MaxBlock: MaxBlock, Want: DigestOf(blob)}
	if _, _, err := openLayer(bytes.NewReader(blob), &o).walk(&o, w.add); !errors.Is(err, ErrTooLarge) || errors.Is(err, ErrMismatch) {
		t.Error(err)
	}
}

func TestStopEarly(t *testing.T) {
	enc, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest))
	if err != nil {
		t.Fatal(err)
	}
	blob := enc.EncodeAll(noiseTar(t, 16<<20), nil)
	for _, cores := range []int{1, 4} {
		r := bytes.NewReader(blob)
		_, _, err := Build(r, BuildOptions{Want: DigestOf(blob), MaxBlock: 1 << 20, Cores: cores, StopEarly: true})
		if !errors.Is(err, ErrNoRestart) || errors.Is(err, ErrMismatch) || r.Len() < len(blob)/2 {
			t.Errorf("%d cores: %v with %d of %d bytes left", cores, err, r.Len(), len(blob))
		}
	}
}
