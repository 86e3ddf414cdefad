package cdi

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	library "tags.cncf.io/container-device-interface/pkg/cdi"
	"tags.cncf.io/container-device-interface/pkg/parser"
	"tags.cncf.io/container-device-interface/specs-go"
)

// maxSpec is the largest specification, in bytes.
const maxSpec = 16 << 20

// A Registry holds the specifications of some directories. It stands in for the library's Cache, which panics on a
// one-letter vendor or class, skips a directory that is a symbolic link and reads files of any size.
type Registry struct {
	dirs    []string
	devices map[string]device // by qualified name
	invalid []invalidFile
}

type device struct {
	common, own *specs.ContainerEdits
	file        string
	conflict    string // another definition in the same directory
}

type invalidFile struct {
	text []byte
	err  error
}

// Load reads the specifications in dirs. Missing directories have none.
func Load(dirs []string) (*Registry, error) {
	r := &Registry{dirs: dirs, devices: map[string]device{}}
	for _, dir := range dirs {
		files, err := os.ReadDir(dir)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, err
		}
		found := map[string]device{}
		for _, f := range files {
			if ext := filepath.Ext(f.Name()); ext == ".json" || ext == ".yaml" {
				r.loadFile(filepath.Join(dir, f.Name()), found)
			}
		}
		maps.Copy(r.devices, found)
	}
	return r, nil
}

func (r *Registry) loadFile(file string, found map[string]device) {
	var spec *specs.Spec
	text, err := readFile(file)
	if err == nil {
		spec, err = parse(text)
	}
	if err != nil {
		r.invalid = append(r.invalid, invalidFile{text, fmt.Errorf("CDI specification %s: %w", file, err)})
		return
	}
	for _, d := range spec.Devices {
		name := spec.Kind + "=" + d.Name
		found[name] = device{&spec.ContainerEdits, &d.ContainerEdits, file, found[name].file}
	}
}

func readFile(file string) ([]byte, error) {
	if st, err := os.Stat(file); err == nil && (!st.Mode().IsRegular() || st.Size() > maxSpec) {
		return nil, fmt.Errorf("not a regular file of at most %d MiB", maxSpec>>20)
	}
	return os.ReadFile(file)
}

func parse(text []byte) (*specs.Spec, error) {
	spec, err := library.ParseSpec(text)
	if err != nil {
		return nil, err
	}
	if spec == nil || !strings.Contains(spec.Kind, "/") || len(spec.Devices) == 0 {
		return nil, errors.New("it needs a kind (vendor/class) and devices")
	}
	err = validate(&spec.ContainerEdits)
	for _, d := range spec.Devices {
		err = cmp.Or(err, parser.ValidateDeviceName(d.Name), validate(&d.ContainerEdits))
	}
	if err != nil {
		return nil, err
	}
	if err := specs.ValidateVersion(spec); err != nil {
		return nil, fmt.Errorf("%w: cdiVersion: %w", ErrUnsupported, err)
	}
	return spec, nil
}

func validate(e *specs.ContainerEdits) error {
	if slices.Contains(e.DeviceNodes, nil) || slices.Contains(e.Mounts, nil) || slices.Contains(e.Hooks, nil) ||
		slices.Contains(e.NetDevices, nil) {
		return errors.New("a list in containerEdits has an empty item")
	}
	return (&library.ContainerEdits{ContainerEdits: e}).Validate()
}

// Devices returns the qualified names of all devices of a kind. An invalid file is an error if it may describe that
// kind: if it mentions it, or if no valid file does.
func (r *Registry) Devices(kind string) ([]string, error) {
	names := slices.Sorted(maps.Keys(r.devices))
	names = slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, kind+"=") })
	for _, f := range r.invalid {
		if len(names) == 0 || bytes.Contains(f.text, []byte(kind)) {
			return nil, f.err
		}
	}
	if len(names) == 0 {
		return nil, fmt.Errorf("%w of %s in %s", ErrNoKind, kind, strings.Join(r.dirs, ", "))
	}
	return names, nil
}
