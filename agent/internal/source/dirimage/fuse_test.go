package dirimage

import (
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"github.com/muster-hpc/muster/agent/internal/source/userfile/bindfstest"
)

// cachingClient mounts a directory as a client that caches attributes, names and missing names for an hour.
func cachingClient(t *testing.T, server string, allowOther bool) string {
	options := []string{"-o", "attr_timeout=3600,entry_timeout=3600,negative_timeout=3600"}
	if !allowOther {
		options = append(options, "--no-allow-other")
	}
	return bindfstest.Mount(t, server, options...)
}

// Each kind of file is replaced with each other kind on the server, after the client has cached the first.
func TestTypeChangesBehindACache(t *testing.T) {
	kinds := map[string][][2]string{
		"missing": nil, "file": {{"x", "content"}}, "directory": {{"x/f", "below"}}, "link": {{"x", "-> other"}},
	}
	for before, first := range kinds {
		for after, second := range kinds {
			t.Run(before+" to "+after, func(t *testing.T) {
				server, next := create(t, append(first, [2]string{"other", "o"}, [2]string{"tree/out", "-> ../x"})...), create(t, second...)
				client := cachingClient(t, server, true)
				shown(t, client)
				shown(t, client+"/tree")
				if first != nil {
					check(t, os.Rename(server+"/x", next+"/old")) // keeps its inode number in use
				}
				if second != nil {
					check(t, os.Rename(next+"/x", server+"/x"))
				}
				for _, dir := range []string{"/tree", ""} {
					if got, want := shown(t, client+dir), shown(t, server+dir); !reflect.DeepEqual(got, want) {
						t.Errorf("%q: got %q, want %q", dir, got, want)
					}
				}
			})
		}
	}
}

// modesOf returns the permission bits that a mount of a directory shows.
func modesOf(t *testing.T, path string) map[string]uint32 {
	l, modes := transmitted(t, path), map[string]uint32{}
	for i := range l.Layers {
		for _, e := range l.Entries(i) {
			modes[filepath.Clean(e.Name)] = uint32(e.Mode) & 0o777
		}
	}
	return modes
}

func TestClosedParentOfATargetBehindACache(t *testing.T) {
	server := create(t, [2]string{"blobs/1", "secret"}, [2]string{"tree/w", "-> ../blobs/1"})
	client := openToAll(t, cachingClient(t, server, true))
	if mode := modesOf(t, client+"/tree")["w"]; mode != 0o644 {
		t.Fatalf("before: mode %o", mode)
	}
	check(t, os.Chmod(server+"/blobs", 0o700))
	if mode := modesOf(t, client+"/tree")["w"]; mode != 0o600 {
		t.Errorf("after: mode %o", mode)
	}
}

func TestFUSEMountWithoutAllowOtherStaysPrivate(t *testing.T) {
	for allowOther, others := range map[bool]uint32{true: 0o055, false: 0} {
		client := openToAll(t, cachingClient(t, create(t, [2]string{"model/f", "secret"}), allowOther))
		links := openToAll(t, create(t, [2]string{"w", "-> " + client + "/model/f"}))
		for _, tt := range []struct {
			path, name string
			want       uint32
		}{
			{client, ".", 0o700 | others}, {client + "/model", ".", 0o700 | others}, {links, "w", 0o600 | others&0o044},
		} {
			if mode := modesOf(t, tt.path)[tt.name]; mode != tt.want {
				t.Errorf("allow_other %v: %s in %s has mode %o, want %o", allowOther, tt.name, tt.path, mode, tt.want)
			}
		}
	}
}

// openToAll lets everybody enter a directory from t.TempDir.
func openToAll(t *testing.T, dir string) string {
	check(t, os.Chmod(dir, 0o755))
	check(t, os.Chmod(filepath.Dir(dir), 0o755))
	return dir
}
