package userindex

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

func put(t *testing.T, d Dir, image, entry string, age time.Duration) {
	t.Helper()
	ref, err := origin.ParseReference("127.0.0.1:1/" + image)
	if err != nil {
		t.Fatal(err)
	}
	err = d.For(origin.Image{Ref: ref, Digest: ztoc.DigestOf([]byte(image))}).Put(t.Context(), entry, []byte("two\nlines"))
	if err := errors.Join(err, os.Chtimes(filepath.Join(string(d), entry), time.Time{}, time.Now().Add(-age))); err != nil {
		t.Fatal(err)
	}
}

func references(t *testing.T, d Dir) (names []string) {
	t.Helper()
	images, err := d.List()
	if err != nil {
		t.Fatal(err)
	}
	for _, im := range images {
		names = append(names, filepath.Base(im.Reference))
	}
	return names
}

func TestLeastRecentlyUsedImagesGoFirst(t *testing.T) {
	d := Dir(t.TempDir() + "/indexes")
	put(t, d, "read", "a", 9*useResolution)
	put(t, d, "old", "b", 3*useResolution)
	put(t, d, "old", "c", 4*useResolution)
	put(t, d, "new", "d", 2*useResolution)
	if got, err := d.Get(t.Context(), "a", 100); string(got) != "two\nlines" || err != nil {
		t.Fatalf("%q: %v", got, err)
	}
	if _, err := d.Trim(3 * minCharge); err != nil {
		t.Fatal(err)
	}
	if got := references(t, d); !slices.Equal(got, []string{"new:latest", "read:latest"}) {
		t.Errorf("left: %q", got)
	}
}

func TestPutKeepsTheLimit(t *testing.T) {
	d := Dir(t.TempDir() + "/indexes")
	put(t, d, "large", "a", time.Hour)
	abandoned := filepath.Join(string(d), tempPrefix+"1")
	err := errors.Join(os.Truncate(string(d)+"/a", Limit-1), os.Chtimes(string(d)+"/a", time.Time{}, time.Now().Add(-time.Hour)),
		os.WriteFile(abandoned, nil, 0o600), os.Chtimes(abandoned, time.Time{}, time.Now().Add(-2*tempTTL)))
	if err != nil {
		t.Fatal(err)
	}
	put(t, d, "next", "b", 0)
	if files, _ := os.ReadDir(string(d)); fmt.Sprint(files) != "[- b]" {
		t.Errorf("left: %v", files)
	}
}

func TestDirectoryThatOthersCanWriteIsIgnored(t *testing.T) {
	d := Dir(t.TempDir() + "/indexes")
	put(t, d, "app", "a", 0)
	if err := os.Chmod(string(d), 0o770); err != nil {
		t.Fatal(err)
	}
	if _, err := d.Get(t.Context(), "a", 100); !errors.Is(err, origin.ErrNotFound) || references(t, d) != nil {
		t.Errorf("it is read: %v", err)
	}
}

func FuzzLabel(f *testing.F) {
	f.Add(string(ztoc.DigestOf(nil)) + " 127.0.0.1:1/app:1\nentry")
	file := f.TempDir() + "/entry"
	f.Fuzz(func(t *testing.T, content string) {
		if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		digest, reference := readLabel(file)
		if _, err := ztoc.ParseDigest(string(digest)); digest != "" && err != nil || len(reference) > maxLabel {
			t.Errorf("%q, %q", digest, reference)
		}
	})
}

func TestLimitHoldsWithoutListingEachTime(t *testing.T) {
	d := Dir(t.TempDir() + "/indexes")
	for i := range 1200 {
		put(t, d, fmt.Sprint("image", i), fmt.Sprint("entry", i), 0)
	}
	if n := len(references(t, d)); n > 976 || n < 800 { // 256 MB at 256 KiB each
		t.Errorf("%d images are kept", n)
	}
}
