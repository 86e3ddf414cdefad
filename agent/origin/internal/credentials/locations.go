package credentials

import (
	"fmt"
	"path/filepath"
)

const enrootConf = "/etc/enroot/enroot.conf"

// DefaultFiles lists the files that Find reads when no variable other than HOME is set.
func DefaultFiles(home string, uid int) []string {
	files := append(runtimeFiles(uid), enrootConf)
	for _, name := range []string{
		".config/containers/auth.json", ".docker/config.json", ".dockercfg", ".config/enroot/.credentials",
		".apptainer/docker-config.json", ".singularity/docker-config.json",
	} {
		files = append(files, filepath.Join(home, name))
	}
	return files
}

// runtimeFiles are where podman login writes in a login session and outside one.
func runtimeFiles(uid int) []string {
	return []string{fmt.Sprintf("/run/user/%d/containers/auth.json", uid), fmt.Sprintf("/run/containers/%d/auth.json", uid)}
}
