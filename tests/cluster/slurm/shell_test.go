package slurm_test

import (
	"slices"

	"github.com/muster-hpc/muster/tests/images"
)

// which prints in which image a task of a shell image is, and on which node. On the host there is no such file.
const which = `read w </which; echo "$SLURMD_NODENAME $w"`

// shell pushes an image of 2 MB that has a shell, nothing to call from it, and its own name in /which.
func (c *cluster) shell(name string) string {
	c.t.Helper()
	return c.pushWith(name, nil, "/bin/dash")
}

// pushWith pushes an image of programs and libraries of this machine, with all that they are linked with, with its own name in /which, and more.
func (c *cluster) pushWith(name string, more []images.Entry, files ...string) string {
	c.t.Helper()
	return c.pushConfigured(name, images.RunConfig{Env: []string{images.PathEnv}, Cmd: []string{"/bin/sh"}}, more, files...)
}

// pushConfigured is pushWith with another image configuration.
func (c *cluster) pushConfigured(name string, config images.RunConfig, more []images.Entry, files ...string) string {
	c.t.Helper()
	programs, err := images.Programs(files...)
	c.must(err)
	entries := []images.Entry{images.File("which", name+"\n"), images.Symlink("bin/sh", "dash")}
	for _, d := range []string{"dev", "proc", "sys"} {
		entries = append(entries, images.Dir(d))
	}
	for _, d := range []string{"tmp", "var/tmp"} {
		entries = append(entries, images.Dir(d).With(0o1777, 0, 0))
	}
	entries = slices.Concat(entries, more, programs)
	dir := c.t.TempDir()
	archive := images.Tar(entries...)
	layer := images.NewLayer("application/vnd.oci.image.layer.v1.tar+gzip", images.GzipStored(archive), archive)
	c.must(images.WriteImage(dir, images.Image{Config: config, Layers: []images.Blob{layer}}))
	ref, err := c.Push(c.t.Context(), name, dir)
	if err != nil {
		c.t.Fatal(err)
	}
	return ref
}
