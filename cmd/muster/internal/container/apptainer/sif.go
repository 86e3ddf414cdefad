package apptainer

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"runtime"
	"strconv"
	"time"

	"github.com/sylabs/sif/v2/pkg/sif"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
)

// creation returns the time at which a SIF is built, and the options for its header.
func creation() (time.Time, []sif.CreateOpt, error) {
	options := []sif.CreateOpt{sif.OptCreateWithLaunchScript("#!/usr/bin/env run-singularity\n")}
	epoch := os.Getenv("SOURCE_DATE_EPOCH")
	if epoch == "" {
		return time.Now(), options, nil
	}
	seconds, err := strconv.ParseInt(epoch, 10, 64)
	if err != nil {
		return time.Time{}, nil, fmt.Errorf("SOURCE_DATE_EPOCH is not a number of seconds: %q", epoch)
	}
	return time.Unix(seconds, 0).UTC(), append(options, sif.OptCreateDeterministic()), nil
}

// WriteSIFTo writes an image that was opened with Options.Apptainer to an empty file. With SOURCE_DATE_EPOCH, equal images
// give equal files.
func WriteSIFTo(ctx context.Context, img *image.Image, f *os.File) error {
	built, options, err := creation()
	if err != nil {
		return err
	}
	metadata, err := sifMetadata(ctx, img, built)
	if err != nil {
		return err
	}
	arch := cmp.Or(img.Resolved.ConfigFile.Architecture, runtime.GOARCH) // a directory or a squashfs states none
	r, w := io.Pipe()
	root, err := sif.NewDescriptorInput(sif.DataPartition, r, sif.OptPartitionMetadata(sif.FsSquash, sif.PartPrimSys, arch))
	if err != nil {
		return err
	}
	superblock := make(chan []byte, 1)
	go func() {
		b, err := img.WriteSquashfs(ctx, w)
		w.CloseWithError(err)
		superblock <- b
	}()
	container, err := sif.CreateContainer(f, append(options, sif.OptCreateWithDescriptors(append(metadata, root)...))...)
	_ = r.Close()
	first := <-superblock
	if err != nil {
		return err
	}
	written, err := container.GetDescriptor(sif.WithPartitionType(sif.PartPrimSys))
	if err != nil {
		return err
	}
	_, err = f.WriteAt(first, written.Offset())
	return err
}

// SameRoot reports whether two SIFs have the same root file system, byte for byte.
func SameRoot(a, b string) bool {
	first, err := rootDigest(a)
	if err != nil {
		return false
	}
	second, err := rootDigest(b)
	return err == nil && bytes.Equal(first, second)
}

func rootDigest(file string) ([]byte, error) {
	container, err := sif.LoadContainerFromPath(file, sif.OptLoadWithFlag(os.O_RDONLY|unix.O_NONBLOCK))
	if err != nil {
		return nil, err
	}
	defer container.UnloadContainer()
	root, err := container.GetDescriptor(sif.WithPartitionType(sif.PartPrimSys))
	if err != nil {
		return nil, err
	}
	sum := sha256.New()
	_, err = io.Copy(sum, root.GetReader())
	return sum.Sum(nil), err
}
