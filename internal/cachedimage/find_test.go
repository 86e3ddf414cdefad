package cachedimage

import (
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

func TestEveryNameOfAnImageIsRemembered(t *testing.T) {
	st, err := store.Open(t.TempDir(), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	key, index := strings.Repeat("a", 64), ztoc.DigestOf(nil)
	for _, name := range []string{"r.example/app:1.2", "r.example/app:latest", "r.example/job:1@sha256:" + key, "r.example/app:latest"} {
		if err := st.PutImage(store.Image{Key: key, IndexDigest: index, Reference: name, Files: []store.File{{Kind: store.KindRef, Key: store.Key(name)}}}); err != nil {
			t.Fatal(err)
		}
	}
	images, err := st.Images()
	if err != nil || len(images) != 1 || len(images[0].Aliases) != 2 || len(images[0].Files) != 3 {
		t.Fatalf("%+v, %v", images, err)
	}
	for name, want := range map[string]int{
		"r.example/app:1.2": 1, "r.example#app": 1, "r.example/job:1": 1, "r.example/app@sha256:" + key: 1, key[:8]: 1,
		string(index): 1, "r.example/app@" + string(index): 1,
		"r.example/app:1": 0, "r.example/other@sha256:" + key: 0,
	} {
		if got := len(Find(images, name)); got != want {
			t.Errorf("%s: %d images, want %d", name, got, want)
		}
	}
}

func TestFileIsFoundByItsRealPath(t *testing.T) {
	dir := t.TempDir()
	if err := errors.Join(os.WriteFile(dir+"/v1.sif", nil, 0o600), os.Symlink("v1.sif", dir+"/now.sif"), os.Mkdir(dir+"/x", 0o700)); err != nil {
		t.Fatal(err)
	}
	images := []store.Image{{Reference: dir + "/now.sif"}, {Reference: dir + "/x/../v1.sif"}, {Reference: dir + "/v2.sif"}}
	if found := Find(images, dir+"/v1.sif"); len(found) != 2 {
		t.Errorf("found %v", found)
	}
}
