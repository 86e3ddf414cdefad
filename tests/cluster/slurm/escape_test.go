package slurm_test

import (
	"errors"
	"os"
	"strings"
	"syscall"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// escapes has a user try to become root, or to read what is not his, by everything of an image that reaches the host. What a step's user may do
// besides is in TestSlurm.
func (c *cluster) escapes() {
	ref := c.push("escape")
	for _, p := range []string{"/bin/setuid-root", "/bin/setgid-root", "/bin/cap-setuid", "/opt/setuid-link"} {
		if r := c.Run(c.Users[0], "srun", "--chdir=/", "--image="+ref, p); r.Code == 0 || !strings.Contains(r.Out, "not root") {
			c.t.Errorf("%s as a step: %+v", p, r)
		}
		if r := c.Run(c.Users[0], "srun", "--chdir=/", "--comment=image="+ref, "sh", "-c", "exec $MUSTER_ROOTFS"+p); r.Code == 0 || !strings.Contains(r.Out, "not root") {
			c.t.Errorf("$MUSTER_ROOTFS%s: %+v", p, r)
		}
	}
	for _, d := range []string{"null", "mem", "loop"} {
		if r := c.Run(c.Users[0], "srun", "--chdir=/", "--comment=image="+ref, "sh", "-c", ": >$MUSTER_ROOTFS/nodes/"+d+" || head -c1 $MUSTER_ROOTFS/nodes/"+d); r.Code == 0 {
			c.t.Errorf("the image's node %s can be opened: %+v", d, r)
		}
	}

	layout := c.t.TempDir()
	c.must(images.WriteImage(layout, images.Image{Layers: []images.Blob{images.Layer(images.Dir("tmp"), images.Symlink("etc", "/../.."))}}))
	out, err := c.Push(c.t.Context(), "leads-out", layout)
	c.must(err)
	r := c.Run(c.Users[0], "srun", "--image="+out, "--image-bind=/usr/share:/etc/muster-was-here", "nothing")
	c.t.Logf("a bind beneath a link that leads out: %+v", r)
	if _, err := os.Lstat("/muster-was-here"); err == nil {
		c.t.Error("a bind's target was made on the host")
	}

	// Each node has its own network namespace, so these ports are free.
	for _, addr := range []string{"127.0.0.2:5000", "127.0.0.1:5000", "[::1]:5000"} {
		for _, h := range c.Hosts {
			err := h.Inside(func() error { _, err := registry.Tripwire(c.t, addr); return err })
			if !errors.Is(err, syscall.EAFNOSUPPORT) && !errors.Is(err, syscall.EADDRNOTAVAIL) { // IPv6 may be off
				c.must(err)
			}
		}
		image := addr + "/private/service:1"
		if r := c.Run(c.Users[0], "srun", "--image="+image, "true"); r.Code == 0 || !strings.Contains(r.Err, "muster:") {
			c.t.Errorf("--image=%s: %+v", image, r)
		} else {
			c.t.Log(r.Err)
		}
	}
	for _, uri := range []string{"docker://127.0.0.2:5000/private/service:1", "docker://oci:/root", "/etc/shadow", "docker://../../etc:1"} {
		if r := c.Run(c.Users[0], "srun", "-N1", c.Dir+"/etc/hooks/importer", "get", uri); r.Code == 0 || strings.HasPrefix(r.Out, "/") {
			c.t.Errorf("importer get %s: %+v", uri, r)
		} else {
			c.t.Log(r.Err)
		}
	}
}
