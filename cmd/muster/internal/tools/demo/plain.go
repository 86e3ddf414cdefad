package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/ztoc"
)

// pullsAtOnce is docker's and containerd's default number of layers downloaded at a time.
const pullsAtOnce = 3

// plain does what a container engine does: download the layers, a few at a time, unpack them in order
// with tar as they arrive, then run the program in the directory.
func (d *demo) plain(ctx context.Context, img origin.Image) (time.Time, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	files := make([]chan error, len(img.Layers))
	slots := make(chan struct{}, pullsAtOnce)
	file := func(i int) string { return filepath.Join(d.dir, fmt.Sprintf("layer-%d", i)) }
	for i, l := range img.Layers {
		files[i] = make(chan error, 1)
		go func() {
			slots <- struct{}{}
			defer func() { <-slots }()
			files[i] <- download(ctx, d.repo, l, file(i))
		}()
	}
	root := filepath.Join(d.dir, "plain")
	if err := os.Mkdir(root, 0o755); err != nil {
		return time.Time{}, err
	}
	for i := range files {
		err := <-files[i]
		if err == nil {
			var out []byte
			if out, err = exec.CommandContext(ctx, "tar", "-C", root, "-xzf", file(i)).CombinedOutput(); err != nil {
				err = fmt.Errorf("tar: %w: %s", err, out)
			}
		}
		if err != nil {
			cancel()
			for _, rest := range files[i+1:] {
				<-rest
			}
			return time.Time{}, err
		}
	}
	return d.firstOutput(d.programAt(ctx, root))
}

func download(ctx context.Context, repo origin.Repository, l origin.Descriptor, file string) error {
	body, err := repo.Blob(ctx, l.Digest, ztoc.Range{End: l.Size})
	if err != nil {
		return err
	}
	defer body.Close()
	f, err := os.Create(file)
	if err != nil {
		return err
	}
	_, err = io.Copy(f, body)
	return errors.Join(err, f.Close())
}
