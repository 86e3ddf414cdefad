package image

import (
	"io"
	"testing"

	"github.com/muster-hpc/muster/agent/store"
)

func TestOnlyOneMountWritesTheWarmFile(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	mount := func() *Image { return &Image{o: Options{Store: st}, startKey: "key"} }
	f, err := mount().keepWarm(func(io.Writer) error {
		_, err := mount().keepWarm(func(io.Writer) error {
			t.Error("a second mount writes the same file")
			return nil
		})
		return err
	})
	if f == nil || err != nil {
		t.Fatal(f, err)
	}
	f.Close()
}
