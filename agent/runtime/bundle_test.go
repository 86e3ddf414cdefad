package runtime

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// TestBundle runs runc as a user, as Slurm does, over a tree in which nothing can be made.
func TestBundle(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root and runc")
	}
	const uid = 65534
	root, dir := userTree(t), filepath.Dir(shared(t))
	home, bundle := filepath.Join(dir, "home"), filepath.Join(dir, "bundle")
	for _, d := range []string{root + "/proc", root + "/sys", root + "/dev", root + "/tmp", root + "/opt/full", home, bundle} {
		if err := errors.Join(os.MkdirAll(d, 0o755), os.Chown(d, uid, uid)); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(home, "mine"), []byte("yes\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	spec, err := Bundle(root, uid, uid, []string{"PATH=/usr/bin:/bin"}, home, []string{"/opt/none"})
	if err == nil {
		spec = []byte(strings.Replace(string(spec), `["/bin/sh"]`, `["sh","-c","id -u; pwd; cat mine; touch /new 2>/dev/null || echo read-only"]`, 1))
		err = errors.Join(os.WriteFile(filepath.Join(bundle, "config.json"), spec, 0o644))
	}
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("runc", "--log="+bundle+"/log", "--rootless=true", "--root="+bundle+"/runc", "run", "-b", bundle, "test")
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uid, Gid: uid}}
	cmd.Env = []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin"}
	out, err := cmd.CombinedOutput()
	if want := "0\n" + home + "\nyes\nread-only\n"; err != nil || string(out) != want {
		t.Errorf("%v: %q, want %q; %s", err, out, want, spec)
	}
}
