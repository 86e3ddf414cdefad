package slurm

import (
	"cmp"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// namespaceFile returns the plug-in that gives each job its own mount namespace and its configuration file, if any.
func (c Cluster) namespaceFile() (kind, file string) {
	kind = cmp.Or(c.Get("NamespaceType"), c.Get("JobContainerType"))
	switch filepath.Base(kind) {
	case "linux":
		return kind, c.Path("namespace.yaml")
	case "tmpfs":
		return kind, c.Path("job_container.conf")
	}
	return "", ""
}

var reDirs = regexp.MustCompile(`(?im)^[^#\n]*\bdirs\s*[:=]\s*["']?([^\s"'#]+)`)

// reDirConfs matches the paths of dir_confs, the only entries with that key.
var reDirConfs = regexp.MustCompile(`(?m)#.*|\bpath["']?\s*:\s*["']?(/[^\s"'#,}]+)`)

// PrivateDirs returns the directories of which Slurm gives each job its own. read returns a file, or nil.
func (c Cluster) PrivateDirs(read func(path string) []byte) (dirs []string) {
	_, file := c.namespaceFile()
	if file == "" {
		return nil
	}
	for _, m := range reDirs.FindAllSubmatch(read(file), -1) {
		dirs = append(dirs, strings.Split(string(m[1]), ",")...)
	}
	if dirs == nil { // dir_confs may apply to only some nodes
		dirs = []string{"/tmp", "/dev/shm"}
	}
	for _, m := range reDirConfs.FindAllStringSubmatch(string(read(file)), -1) {
		if m[1] != "" && !slices.Contains(dirs, m[1]) {
			dirs = append(dirs, m[1])
		}
	}
	return dirs
}
