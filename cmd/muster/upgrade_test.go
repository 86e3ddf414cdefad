package main

import (
	"errors"
	"io/fs"
	"path/filepath"
	"testing"
)

// Jobs end while a package is upgraded. Only a mount that the user has named must still exist.
func TestUpgradeSkipsEndedMounts(t *testing.T) {
	dirs := []string{t.TempDir(), filepath.Join(t.TempDir(), "removed")}
	if done, err := upgradeMounts(t.Context(), dirs, true); err != nil || len(done) > 0 {
		t.Errorf("listed mounts: %v, %v", done, err)
	}
	for _, dir := range dirs {
		if done, err := upgradeMounts(t.Context(), []string{dir}, false); !errors.Is(err, fs.ErrNotExist) || len(done) > 0 {
			t.Errorf("a named mount: %v, %v", done, err)
		}
	}
}
