package slurm_test

import (
	"encoding/base64"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// private has ada's login in a home directory that root cannot read, as with root_squash: a mount of her own.
func (c *cluster) private() {
	ref, ada := c.shell("private"), c.Users[0]
	if _, err := c.RequireTokens(registry.TokenOptions{User: "ada", Password: "secret"}); err != nil {
		c.t.Fatal(err)
	}
	login := fmt.Sprintf(`{"auths":{%q:{"auth":%q}}}`, lab.OriginAddr, base64.StdEncoding.EncodeToString([]byte("ada:secret")))
	c.must(os.WriteFile(ada.Home+"/auth.json", []byte(login), 0o644))
	c.same(c.ok("env", "REGISTRY_AUTH_FILE="+ada.Home+"/auth.json", "srun", "-wh3", "--image="+ref, "sh", "-c", which), "h3 private")
	id := c.ok("env", "REGISTRY_AUTH_FILE="+ada.Home+"/auth.json", "sbatch", "--parsable", "-wh3", "-oout", "--image="+ref,
		"--wrap", "srun sh -c '"+which+"'")[0]
	c.same(c.finished(id, ada.Home+"/out"), "h3 private")

	layout := filepath.Join(c.Dir, "login")
	c.must(os.Mkdir(layout, 0o755))
	c.must(images.WriteImage(layout, images.Image{
		Layers: []images.Blob{images.Layer(images.Dir(".docker"), images.File(".docker/config.json", login))},
	}))
	c.must(os.Chmod("/dev/fuse", 0o666)) // as real hosts have it
	uid := strconv.Itoa(ada.ID)
	for _, h := range []*lab.Host{c.Ctl, c.Nodes[0], c.Nodes[1]} {
		store := filepath.Join(h.Dir, "ada")
		c.must(os.Mkdir(store, 0o755))
		c.must(os.Chown(store, ada.ID, ada.ID))
		cmd := h.Command("setpriv", "--reuid", uid, "--regid", uid, "--clear-groups", binary, "--store-dir", store, "mount", "oci:"+layout, ada.Home)
		cmd.Env = []string{"PATH=/usr/bin:/bin", "HOME=/"}
		if out, err := cmd.CombinedOutput(); err != nil {
			c.t.Fatalf("%s: %v: %s", h.Name, err, out)
		}
		defer func() {
			if out, err := h.Command("umount", ada.Home).CombinedOutput(); err != nil {
				c.t.Errorf("%s: %v: %s", h.Name, err, out)
			}
		}()
		if out, err := h.Command("ls", "-a", ada.Home).CombinedOutput(); err == nil {
			c.t.Errorf("root can read the home directory: %s", out)
		}
	}
	c.same(c.ok("srun", "-w", "h1,h2", "--chdir=/", "--image="+ref, "sh", "-c", which), "h1 private", "h2 private")
	r := c.Run(c.Users[1], "srun", "-w", "h1,h2", "--chdir=/", "--image="+ref, "sh", "-c", which)
	if r.Code == 0 || !strings.Contains(r.Err, "docker login") || strings.Contains(r.Out, "private") {
		c.t.Errorf("without a login: %+v", r)
	}
}
