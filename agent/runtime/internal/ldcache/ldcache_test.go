package ldcache

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
)

func TestAgainstLdconfig(t *testing.T) {
	if testing.Short() {
		t.Skip("needs ldconfig")
	}
	host, err := os.ReadFile("/etc/ld.so.cache")
	if err != nil {
		t.Skipf("this machine has no glibc cache: %v", err)
	}
	if before := decode(host); len(before) == 0 || !slices.Equal(before, decode(Add(host, nil))) {
		t.Errorf("the %d entries that ldconfig wrote changed or were reordered", len(before))
	}
	file := filepath.Join(t.TempDir(), "cache")
	if err := os.WriteFile(file, Add(Add(host, []string{"/stubs/libcuda.so.1"}), []string{"/driver/libcuda.so.1"}), 0o600); err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), "/sbin/ldconfig", "-p", "-C", file).CombinedOutput()
	for text, want := range map[string]bool{"=> /driver/libcuda.so.1\n": true, "\tlibc.so.6 ": true, "/stubs/libcuda": false} {
		if err != nil || bytes.Contains(out, []byte(text)) != want {
			t.Errorf("ldconfig -p lists %q: %v, want %v; %v", text, !want, want, err)
		}
	}
}

func FuzzAdd(f *testing.F) {
	f.Add(Add(nil, []string{"/lib/liba.so.10", "/lib/liba.so.9"}))
	f.Fuzz(func(t *testing.T, cache []byte) {
		if got := decode(Add(cache, []string{"/d/libx.so"})); !slices.Contains(got, entry{nativeFlags, "libx.so", "/d/libx.so", 0}) {
			t.Errorf("the library is missing from %v", got)
		}
	})
}
