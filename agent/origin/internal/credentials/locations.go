package credentials

import (
	"fmt"
	"path/filepath"
)

const enrootConf = "/etc/enroot/enroot.conf"

// Variables lists the environment variables that hold or locate credentials, other than HOME and PATH.
func Variables() []string {
	names := []string{
		"REGISTRY_AUTH_FILE", "DOCKER_AUTH_CONFIG", "DOCKER_CONFIG", "XDG_RUNTIME_DIR", "XDG_CONFIG_HOME",
		"ENROOT_CONFIG_PATH", "ENROOT_SYSCONF_PATH",
	}
	for _, suffix := range []string{"AUTH_FILE", "CONFIGDIR", "DOCKER_USERNAME", "DOCKER_PASSWORD"} {
		names = append(names, "APPTAINER_"+suffix, "SINGULARITY_"+suffix)
	}
	return names
}

// DefaultFiles lists the files that Find reads when none of Variables is set.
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
