package runtime

import (
	"encoding/json"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	specs "github.com/opencontainers/runtime-spec/specs-go"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// ociVersion is the version of the runtime specification that bundles declare. They use nothing newer.
const ociVersion = "1.0.2"

func ociBind(source, target string, options ...string) specs.Mount {
	return specs.Mount{Destination: target, Type: "bind", Source: source, Options: append([]string{"rbind"}, options...)}
}

func mapToRoot(id int) []specs.LinuxIDMapping {
	return []specs.LinuxIDMapping{{HostID: uint32(id), Size: 1}}
}

// writeBundle writes config.json for device hooks, and returns its directory.
func (s *stage) writeBundle(spec specs.Spec) (string, error) {
	b, err := json.Marshal(spec)
	if err != nil {
		return "", err
	}
	dir := filepath.Join(s.dir, "bundle")
	return dir, os.WriteFile(filepath.Join(dir, "config.json"), b, 0o600)
}

// Bundle is the config.json of an OCI bundle whose root is a mounted tree, read-only, for a runtime that others start as the user (runc
// without root). Programs begin in home, and see themselves as root, who is the user. Nothing can be made in the tree: of home and binds,
// directories that the host has, those are there for which the tree has one too, or an empty one somewhere above.
func Bundle(tree string, uid, gid int, env []string, home string, binds []string) ([]byte, error) {
	spec := specs.Spec{
		Version: ociVersion,
		Process: &specs.Process{Args: []string{"/bin/sh"}, Env: env, Cwd: "/", Capabilities: &specs.LinuxCapabilities{}, NoNewPrivileges: true},
		Root:    &specs.Root{Path: tree, Readonly: true},
		Mounts: []specs.Mount{
			ociBind("/proc", "/proc"),
			ociBind("/sys", "/sys", "ro"),
			ociBind("/dev", "/dev"),
		},
		Linux: &specs.Linux{
			Namespaces:  []specs.LinuxNamespace{{Type: specs.MountNamespace}, {Type: specs.UserNamespace}},
			UIDMappings: mapToRoot(uid), GIDMappings: mapToRoot(gid),
		},
	}
	inside, err := os.OpenRoot(tree) // an image may have links out of itself
	if err != nil {
		return nil, err
	}
	defer inside.Close()
	dirs := append([]string{home}, binds...)
	byElement := func(s string) string { return strings.ReplaceAll(s, "/", "\x00") } // /a, /a/b, /a-b
	slices.SortFunc(dirs, func(a, b string) int { return strings.Compare(byElement(a), byElement(b)) })
	var bound, memory string // the last directories that are the host's, and empty memory in which others can be made
	for _, d := range dirs {
		if !filepath.IsAbs(d) || d == "/" {
			continue // no home
		}
		if !hostpath.Contains(bound, d) {
			if at := nearest(inside, d); at != d && !hostpath.Contains(memory, d) {
				if !empty(inside, at) {
					continue
				}
				memory = at
				spec.Mounts = append(spec.Mounts, specs.Mount{
					Destination: at, Type: "tmpfs", Source: "tmpfs", Options: []string{"nosuid", "nodev", "mode=755"},
				})
			}
			bound = d
			spec.Mounts = append(spec.Mounts, ociBind(d, d, "nosuid", "nodev"))
		}
		if d == home {
			spec.Process.Cwd = home
		}
	}
	// Slurm reads and edits the bundle. Keep "terminal" explicit: the library omits it when it is false.
	type process struct {
		*specs.Process
		Terminal bool `json:"terminal"`
	}
	return json.Marshal(struct {
		specs.Spec
		Process process `json:"process"`
	}{spec, process{Process: spec.Process}})
}

// nearest is dir, or what is closest above it in a tree.
func nearest(tree *os.Root, dir string) string {
	for dir != "/" {
		if _, err := tree.Lstat(dir[1:]); err == nil {
			break
		}
		dir = filepath.Dir(dir)
	}
	return dir
}

// empty says that a tree's directory is one, with nothing in it.
func empty(tree *os.Root, dir string) bool {
	f, err := tree.Open("." + dir)
	if err != nil {
		return false
	}
	defer f.Close()
	_, err = f.Readdirnames(1)
	return errors.Is(err, io.EOF)
}
