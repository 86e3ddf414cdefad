// Package cdi translates Container Device Interface specifications, in which vendors describe what their devices need
// in a container. The CDI library (tags.cncf.io/container-device-interface) parses and validates them; a device in a
// later directory overrides one of the same name.
//
// A device is named vendor/class=name. Unless a specification defines "all", that name means every device of the kind.
// Edits that muster cannot apply are refused, because the device would not work without them.
package cdi

import (
	"cmp"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	oci "github.com/opencontainers/runtime-spec/specs-go"
	library "tags.cncf.io/container-device-interface/pkg/cdi"
	"tags.cncf.io/container-device-interface/specs-go"
)

// Edits are the files and variables that devices need in a container.
type Edits struct {
	Nodes  []Mount  // device nodes
	Mounts []Mount  // files and directories of the host
	Env    []string // NAME=VALUE
}

// A Mount is a bind mount from the host into a container.
type Mount struct {
	Host, Container string
	ReadOnly        bool
}

// An Injection is everything that devices need in a container.
type Injection struct {
	Edits
	Hooks  []oci.Hook // to run on the host, in order, once the mounts are in place
	Groups []int
}

var (
	// ErrNotFound means that no specification has the device.
	ErrNotFound = errors.New("no such CDI device")
	// ErrNoKind means that no specification has the device's kind: this node has no such devices.
	ErrNoKind = errors.New("no CDI specification")
	// ErrUnsupported means that a device needs something that muster cannot provide.
	ErrUnsupported = errors.New("not supported by muster")
)

// Resolve returns what devices need. The common edits of a specification come once, before those of its devices.
func (r *Registry) Resolve(devices []string) (in Injection, err error) {
	applied := map[*specs.ContainerEdits]bool{}
	for _, request := range devices {
		names, err := r.expand(request)
		if err != nil {
			return in, err
		}
		for _, name := range names {
			d := r.devices[name]
			if d.conflict != "" {
				return in, fmt.Errorf("CDI device %s is defined twice, in %s and %s", name, d.conflict, d.file)
			}
			for _, edits := range []*specs.ContainerEdits{d.common, d.own} {
				if applied[edits] {
					continue
				}
				applied[edits] = true
				if err := in.add(edits); err != nil {
					return in, fmt.Errorf("CDI device %s: %w", name, err)
				}
			}
		}
	}
	return in, nil
}

func (r *Registry) expand(request string) ([]string, error) {
	kind, name, _ := strings.Cut(request, "=")
	if kind == "" || name == "" {
		return nil, fmt.Errorf("%w: %q is not vendor/class=name", ErrNotFound, request)
	}
	all, err := r.Devices(kind)
	switch {
	case err != nil:
		return nil, err
	case slices.Contains(all, request):
		return []string{request}, nil
	case name == "all":
		return all, nil
	}
	return nil, fmt.Errorf("%w: %s in %s", ErrNotFound, request, strings.Join(r.dirs, ", "))
}

func (in *Injection) add(x *specs.ContainerEdits) (err error) {
	if x.IntelRdt != nil || len(x.NetDevices) > 0 {
		return fmt.Errorf("%w: intelRdt and netDevices need a privileged runtime", ErrUnsupported)
	}
	for _, n := range x.DeviceNodes {
		if in.Nodes, err = appendMount(in.Nodes, Mount{Host: cmp.Or(n.HostPath, n.Path), Container: n.Path}); err != nil {
			return err
		}
	}
	for _, m := range x.Mounts {
		if m.Type != "" && m.Type != "bind" && m.Type != "none" {
			return fmt.Errorf("%w: a mount of type %q", ErrUnsupported, m.Type)
		}
		in.Mounts, err = appendMount(in.Mounts, Mount{m.HostPath, m.ContainerPath, slices.Contains(m.Options, "ro")})
		if err != nil {
			return err
		}
	}
	for _, h := range x.Hooks {
		if !slices.Contains([]string{library.PrestartHook, library.CreateRuntimeHook, library.CreateContainerHook}, h.HookName) {
			return fmt.Errorf("%w: the %s hook %s", ErrUnsupported, h.HookName, h.Path)
		}
		in.Hooks = append(in.Hooks, oci.Hook{Path: h.Path, Args: h.Args, Env: h.Env, Timeout: h.Timeout})
	}
	for _, gid := range x.AdditionalGIDs {
		if gid != 0 && !slices.Contains(in.Groups, int(gid)) { // the specification says to ignore 0
			in.Groups = append(in.Groups, int(gid))
		}
	}
	in.Env = append(in.Env, x.Env...)
	return nil
}

func appendMount(mounts []Mount, m Mount) ([]Mount, error) {
	for _, p := range []string{m.Host, m.Container} {
		if !path.IsAbs(p) || path.Clean(p) == "/" {
			return nil, fmt.Errorf("path %q must be absolute and not /", p)
		}
	}
	if slices.Contains(mounts, m) {
		return mounts, nil
	}
	return append(mounts, m), nil
}
