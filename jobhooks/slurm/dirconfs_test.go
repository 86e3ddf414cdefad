package slurm

import (
	"slices"
	"testing"
)

func TestDirConfsArePrivate(t *testing.T) {
	const file = `defaults:
  base_path: /nvme
  dir_confs:
    - path: "/scratch"
    # - path: /old
    - {path: /var/tmp, base_path: /nvme2}
`
	got := Cluster{Conf: "NamespaceType=namespace/linux\n"}.PrivateDirs(func(string) []byte { return []byte(file) })
	if want := []string{"/tmp", "/dev/shm", "/scratch", "/var/tmp"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
