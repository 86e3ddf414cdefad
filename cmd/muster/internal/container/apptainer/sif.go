package apptainer

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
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
	r := rootWriter{ctx, img, f}
	root, err := sif.NewDescriptorInput(sif.DataPartition, r, sif.OptPartitionMetadata(sif.FsSquash, sif.PartPrimSys, arch))
	if err != nil {
		return err
	}
	_, err = sif.CreateContainer(f, append(options, sif.OptCreateWithDescriptors(append(metadata, root)...))...)
	return err
}

// A rootWriter writes the root file system straight into a SIF, where a pipe would allow only one writer. The SIF library passes it
// to io.Copy, which calls WriteTo with the file at the partition's offset.
type rootWriter struct {
	ctx  context.Context
	img  *image.Image
	file *os.File
}

func (rootWriter) Read([]byte) (int, error) { return 0, errors.ErrUnsupported }

func (r rootWriter) WriteTo(io.Writer) (size int64, _ error) {
	start, err := r.file.Seek(0, io.SeekCurrent)
	if err != nil {
		return 0, err
	}
	partition := io.NewOffsetWriter(r.file, start)
	superblock, err := r.img.WriteSquashfs(r.ctx, partition)
	if err != nil {
		return 0, err
	}
	if _, err := partition.WriteAt(superblock, 0); err != nil {
		return 0, err
	}
	return partition.Seek(0, io.SeekCurrent)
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
