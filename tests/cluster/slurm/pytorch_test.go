package slurm_test

import (
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

const allReduce = `import socket

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
total: torch.Tensor = torch.tensor([dist.get_rank() + 1])
dist.all_reduce(total)
print(socket.gethostname(), dist.get_rank(), dist.get_world_size(), total.item(), torch.__file__.split("/lib/")[0])
dist.destroy_process_group()
`

// packPyTorch turns the conda environment $1 into layer.tar and an enroot image, torch.sqsh, in $2. Neither is compressed.
const packPyTorch = `set -e; cd "$2"; mkdir -p root/etc root/opt/conda
for l in libc.so.6 libm.so.6 libdl.so.2 librt.so.1 libutil.so.1 libpthread.so.0 libresolv.so.2; do
	cp -L --parents /lib/*-linux-gnu/$l root
done
cp -L --parents $(ldd /bin/sh | grep -o '/[^ ]*/ld-linux[^ ]*') root
printf 'PATH=/opt/conda/bin\nPYTORCH_VERSION=2\n' >root/etc/environment
mount -o bind,ro "$1" root/opt/conda
tar -C root -cf layer.tar --exclude='libmkl_avx*' --exclude='libmkl_mc3*' --exclude=include .
umount root/opt/conda
mksquashfs - torch.sqsh -tar -root-mode 755 -noI -noD -noF -no-duplicates -quiet -no-progress <layer.tar
chmod 644 torch.sqsh`

// TestPyTorch runs a two-node torch.distributed job as it is written for pyxis.
func TestPyTorch(t *testing.T) {
	long(t)
	prefix := tools.Dir(t, "pytorch")
	c := newCluster(t, slurm.Options{Nodes: 2})
	c.enablePyxis()
	home, layout := c.Users[0].Home, t.TempDir()
	c.shellOn(c.Ctl, packPyTorch, prefix, home)
	c.must(os.WriteFile(filepath.Join(home, "train.py"), []byte(allReduce), 0o644))

	layer, err := os.Open(filepath.Join(home, "layer.tar"))
	c.must(err)
	defer layer.Close()
	sum := sha256.New()
	size, err := io.Copy(sum, layer)
	c.must(err)
	config := fmt.Sprintf(`{"architecture":%q,"os":"linux","config":{"Env":["PATH=/opt/conda/bin","PYTORCH_VERSION=2"]},`+
		`"rootfs":{"type":"layers","diff_ids":["sha256:%x"]}}`, runtime.GOARCH, sum.Sum(nil))
	c.must(images.WriteArtifact(layout,
		images.ArtifactLayer{MediaType: "application/vnd.oci.image.config.v1+json", Content: strings.NewReader(config)},
		images.ArtifactLayer{MediaType: "application/vnd.oci.image.layer.v1.tar", Content: io.NewSectionReader(layer, 0, size)}))
	ref, err := c.Push(t.Context(), "pytorch", layout)
	c.must(err)

	for name, image := range map[string]string{"registry": strings.Replace(ref, "/", "#", 1), "sqsh": "./torch.sqsh"} {
		c.run(name, func() {
			c.same(c.script("#SBATCH --nodes=2 --ntasks-per-node=1",
				"srun --container-image="+image+" --container-mounts=$PWD:/workspace --container-workdir=/workspace "+
					"--no-container-mount-home python train.py"),
				"h1 0 2 3 /opt/conda", "h2 1 2 3 /opt/conda")
		})
	}
}
