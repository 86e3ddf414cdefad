package apptainer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// ServeCommand is the muster command that serves an image to the wrappers of one job on a node.
const ServeCommand = "serve-view"

// startOptions need the real image file, or IDs that the mount's user namespace does not have.
var startOptions = []string{"writable", "fakeroot", "unsquash", "sharens", "passphrase", "pem-path", "boot"}

// start executes the real program on a mount of the image. It returns only if that is not possible or not useful.
func (c *call) start(ctx context.Context) error {
	ref, name, err := mountable(c.ImageArg())
	if err != nil {
		return err
	}
	flags, err := c.registryFlags(ref)
	if err != nil {
		return err
	}
	if err := c.refuse(startOptions...); err != nil {
		return err
	}
	if err := c.checkSite(ctx); err != nil {
		return err
	}
	view, lease, err := container.AttachView(ctx, append(append([]string{ServeCommand, "--name=" + name}, flags...), "--", ref))
	if err != nil {
		return err
	}
	defer func() { _, _ = lease.Release() }()
	// A failure after the exec could not fall back any more.
	test, err := view.Command("test", "-d", filepath.Join(view.Dir, ".singularity.d"), "-a", "-x", c.program)
	if err != nil {
		return err
	}
	if _, err := c.probe(ctx, test...); err != nil {
		return err
	}
	command, err := view.Command(append([]string{c.program}, c.WithImage(view.Dir)...)...)
	if err != nil {
		return err
	}
	if err := lease.KeepUntilExit(); err != nil {
		return err
	}
	explain("%s is mounted on %s", ref, view.Dir)
	return runtime.Exec(command[0], command, c.env)
}

// mountable returns muster's reference for an image argument, and the name that the container should see.
func mountable(image string) (ref, name string, err error) {
	if strings.HasPrefix(image, "docker://") || strings.HasPrefix(image, "oras://") {
		return image, strings.TrimSuffix(defaultFileName(image), ".sif"), nil
	}
	if strings.Contains(image, ":") {
		return "", "", errors.New("the image is not from a registry")
	}
	if !launch.IsParallel() {
		return "", "", errors.New("a single node gains nothing on a local image")
	}
	if ref, err = filepath.Abs(image); err != nil {
		return "", "", err
	}
	if !isShared(ref) {
		return "", "", errors.New("the image is on the node's own disk")
	}
	return ref, filepath.Base(ref), checkPlainSIF(ref)
}

// isShared reports whether a file is on a shared file system, or in the home directory.
func isShared(file string) bool {
	home, _ := os.UserHomeDir()
	return slices.ContainsFunc(append(sharedfs.Paths(sharedfs.Mounted()), home), func(dir string) bool {
		return dir != "" && strings.HasPrefix(file, filepath.Clean(dir)+"/")
	})
}

func (c *call) checkSite(ctx context.Context) error {
	if strings.Contains(c.program, "=") { // env(1) would take it for a variable
		return errors.New("the program's path contains '='")
	}
	buildcfg, err := c.probe(ctx, c.program, "buildcfg")
	if err != nil {
		return err
	}
	s, err := readSite(buildcfg)
	switch {
	case err != nil:
		return err
	case s.restricted != "":
		return fmt.Errorf("the site restricts images by %s", s.restricted)
	case s.setuid && os.Geteuid() != 0 && c.option("userns", "UNSHARE_USERNS") == "":
		return errors.New("a setuid installation cannot use a user's mount; --userns can")
	}
	return nil
}
