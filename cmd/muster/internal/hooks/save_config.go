package hooks

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// addEnrootConfig has mksquashfs store the configuration of the image at tree as enroot does, in /etc/environment and
// /etc/rc. root is the container being saved. An image from enroot or Apptainer already carries its configuration.
func addEnrootConfig(mksquashfs *exec.Cmd, tree, root string) error {
	image, err := readImageConfig(tree)
	if err != nil {
		return err
	}
	_, sif := lookupEnv(image.Env, "MUSTER_ENV_SCRIPTS")
	if st, err := os.Lstat(filepath.Join(tree, "etc/rc")); sif || err == nil && st.Mode().IsRegular() {
		return nil
	}
	var env strings.Builder
	for _, e := range image.Env {
		if name, value, _ := strings.Cut(e, "="); !strings.Contains(e, "\n") {
			fmt.Fprintf(&env, "%s=\"%s\"\n", name, value)
		}
	}
	// Users of enroot define variables by appending to the file.
	original := slices.Collect(strings.Lines(string(readOr(filepath.Join(tree, "etc/environment")))))
	for line := range strings.Lines(string(readOr(filepath.Join(root, "etc/environment")))) {
		if !slices.Contains(original, line) {
			env.WriteString(line)
		}
	}
	dir := strings.NewReplacer(`\`, `\\`, `"`, `\"`, `$`, `\$`, "`", "\\`").Replace(cmp.Or(image.WorkingDir, "/"))
	rc := fmt.Sprintf("cd \"%s\" || exit\n. /etc/rc.local\n[ $# -gt 0 ] || set --%s\nexec%s \"$@\"\n",
		dir, shellWords(image.Cmd), shellWords(image.Entrypoint))
	mksquashfs.Env = []string{"ENVIRONMENT=" + env.String(), "RC=" + rc}
	mksquashfs.Args = append(mksquashfs.Args,
		"-p", `etc/environment f 644 0 0 printf %s "$ENVIRONMENT"`, "-p", `etc/rc f 644 0 0 printf %s "$RC"`,
		"-p", "etc/rc.local f 644 0 0 true", "-p", "etc/fstab f 644 0 0 true", // enroot would apply the distribution's
		"-wildcards", "-e", "etc/environment", "etc/rc", "etc/rc.local", "etc/fstab")
	return nil
}

// shellWords quotes each word for sh, with a blank before it.
func shellWords(words []string) (quoted string) {
	for _, w := range words {
		quoted += " '" + strings.ReplaceAll(w, "'", `'\''`) + "'"
	}
	return quoted
}
