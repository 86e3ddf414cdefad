package wrapper

import (
	"errors"
	"os"
	"testing"
)

func TestNextPullRemovesPartialFile(t *testing.T) {
	dir := t.TempDir()
	killed, err := createOutput(dir+"/a.sif", sifMode)
	if err != nil {
		t.Fatal(err)
	}
	killed.Close()
	killed.scratch.Close() // all that SIGKILL does
	failure := errors.New("failure")
	if err := replaceFile(dir+"/b.sif", sifMode, func(*os.File) error { return failure }); !errors.Is(err, failure) {
		t.Errorf("error: %v", err)
	}
	err = replaceFile(dir+"/c.sif", sifMode, func(*os.File) error {
		return replaceFile(dir+"/d.sif", sifMode, func(*os.File) error { return nil }) // must spare the running pull
	})
	if left, _ := os.ReadDir(dir); err != nil || len(left) != 2 || left[0].Name() != "c.sif" || left[1].Name() != "d.sif" {
		t.Errorf("the directory has %v: %v", left, err)
	}
}
