package slurm_test

import (
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
)

// TestChangingAContainer does what users of pyxis do to prepare one.
func TestChangingAContainer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1})
	c.enablePyxis()
	srun := "srun --container-image=" + c.push("debian-python") + " "
	const apt = "apt-get -qq -o Dir::Etc::sourcelist=/root/repo/list -o Dir::Etc::sourceparts=- "
	c.same(c.script("#SBATCH -N1", "mkdir -p repo/p/DEBIAN; cd repo",
		`printf 'Package: demo\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: b\n' >p/DEBIAN/control`,
		`printf '#!/bin/sh\nuseradd -r -u 321 demo\n' >p/DEBIAN/postinst; chmod 755 p/DEBIAN p/DEBIAN/postinst; dpkg-deb -b p demo.deb >&2`,
		`{ cat p/DEBIAN/control; echo Filename: ./demo.deb; echo Size: $(stat -c%s demo.deb); echo SHA256: $(sha256sum <demo.deb | cut -c-64); } >Packages`,
		"echo 'deb [trusted=yes] copy:/root/repo ./' >list",
		srun+"--container-remap-root sh -c '"+apt+"update >&2 && "+apt+"-y install demo >&2 && id -u demo'",
		"HOME=/users/ada "+srun+"--no-container-mount-home sh -c 'cd && touch new && pwd'",
		srun+"--container-mounts=tmpfs:/t:size=8m+mode=750 sh -c 'echo $(df --output=size /t) $(stat -c%a /t)'"),
		"321", "/users/ada", "1K-blocks 8192 750")
	c.clean()
}
