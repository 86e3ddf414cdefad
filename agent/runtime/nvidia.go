package runtime

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime/internal/cuda"
	"github.com/muster-hpc/muster/agent/runtime/internal/ldcache"
)

// NVIDIA describes the node's NVIDIA driver, whose libraries are among a container's binds.
type NVIDIA struct {
	Version string   // such as 535.183.01
	Dir     string   // of its libraries, in the container
	Compat  bool     // its GPUs can use an image's forward-compatibility libraries
	Require []string `json:",omitempty"` // the container's NVIDIA_REQUIRE_* variables, as NAME=VALUE
	// Workstation says that a GPU is a workstation card. Only some of those support forward compatibility.
	Workstation bool `json:",omitempty"`
}

// CUDA returns the newest CUDA version that the driver implements, or "" if it is not known.
func (n *NVIDIA) CUDA() string { return cuda.Implements(n.Version) }

// NVIDIAVersion returns the driver version in the name of a library, such as libcuda.so.535.183.01, or "".
func NVIDIAVersion(library string) string { return cuda.FileVersion(library) }

// HostLibraries returns the files in the host's linker cache that are for this architecture.
func HostLibraries() []string {
	cache, _ := os.ReadFile(linkerCache) // musl has none
	return ldcache.Files(cache)
}

// matchNVIDIA makes programs load the libcuda that suits the image, and fails if there is none. It returns the libraries
// that it has mounted.
func (s *stage) matchNVIDIA(n *NVIDIA) (libraries []string, err error) {
	if n == nil {
		return nil, nil
	}
	loaded := n.Version
	if n.Compat {
		compat, err := s.findCompat(n)
		if err != nil {
			return nil, fmt.Errorf("reading %s: %w", cuda.CompatDir, err)
		}
		if libraries, err = s.mountCompat(compat, n.Dir); err != nil {
			return nil, fmt.Errorf("using the image's %s: %w", cuda.CompatDir, err)
		}
		loaded = cmp.Or(compat.version, loaded)
	}
	for _, variable := range n.Require {
		name, expression, _ := strings.Cut(variable, "=")
		const override = "set NVIDIA_DISABLE_REQUIRE=1 to run it anyway"
		ok, err := cuda.Satisfies(expression, n.Version, cuda.Implements(loaded))
		if err != nil {
			return nil, fmt.Errorf("%s: %w; %s", name, err, override)
		}
		if !ok {
			return nil, fmt.Errorf("the image requires %.80s (%s), but this node has NVIDIA driver %s, for CUDA %s: "+
				"use an image for that CUDA version, or %s",
				strings.Fields(expression)[0], name, n.Version, cmp.Or(n.CUDA(), "of an unknown version"), override)
		}
	}
	return libraries, nil
}

// compatLibraries are an image's forward-compatibility libraries. The zero value has none.
type compatLibraries struct {
	version string
	files   []string // in the container
}

// findCompat returns the image's libraries if they are to replace those of the driver. NGC's images also run on the
// driver's, so theirs are used only where they are known to work.
func (s *stage) findCompat(n *NVIDIA) (compatLibraries, error) {
	for _, dir := range []string{cuda.CompatDir, cuda.NGCCompatDir} {
		files, err := listBeneath(s.root, dir)
		if err != nil {
			return compatLibraries{}, err
		}
		for _, file := range files {
			version := cuda.FileVersion(file)
			if path.Base(file) != "libcuda.so."+version {
				continue
			}
			f, err := openBeneath(s.root, file)
			if err != nil {
				return compatLibraries{}, err
			}
			prefer := cuda.PreferCompat(f, version, n.Version)
			if dir == cuda.NGCCompatDir {
				prefer = prefer && !n.Workstation && cuda.ListsDriver(f, n.Version)
			}
			_ = f.Close()
			if prefer {
				return compatLibraries{version, files}, nil
			}
		}
	}
	return compatLibraries{}, nil
}

// listBeneath returns the paths in a directory of the image, and none if there is no such directory.
func listBeneath(root, dir string) (paths []string, err error) {
	at, err := beneath(root, dir, missingFails)
	if errors.Is(err, fs.ErrNotExist) || noMountPoint(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer at.Close()
	entries, err := os.ReadDir(proc(at))
	for _, e := range entries {
		paths = append(paths, path.Join(dir, e.Name()))
	}
	if noMountPoint(err) {
		return nil, nil
	}
	return paths, err
}

// mountCompat mounts the libraries over the driver's. They then win both in the linker cache and in LD_LIBRARY_PATH.
func (s *stage) mountCompat(compat compatLibraries, dir string) (mounted []string, err error) {
	for _, file := range compat.files {
		if !strings.Contains(path.Base(file), ".so") {
			continue
		}
		src, err := beneath(s.root, file, missingFails)
		if errors.Is(err, fs.ErrNotExist) {
			continue // a dangling link
		}
		if err != nil {
			return nil, err
		}
		b := Bind{Source: file, Target: path.Join(dir, path.Base(file)), ReadOnly: true}
		err = s.placeBind(b, src)
		_ = src.Close()
		if err != nil {
			return nil, err
		}
		mounted = append(mounted, b.Target)
	}
	return mounted, nil
}
