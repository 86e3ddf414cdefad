package jobopts

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
)

// A Mount is an artifact or image that is mounted read-only in the container.
type Mount struct{ Image, Target string }

func (o *Options) addMount(s Setting) error {
	i := strings.LastIndex(s.Value, ":/")
	if i <= 0 || strings.HasPrefix(s.Value[i:], "://") || path.Clean(s.Value[i+1:]) == "/" {
		return errors.New("must be IMAGE:/PATH, with a path other than /")
	}
	m := Mount{Image: s.Value[:i], Target: path.Clean(s.Value[i+1:])}
	o.Mounts = append(slices.DeleteFunc(o.Mounts, func(old Mount) bool { return old.Target == m.Target }), m)
	return nil
}

// addBind parses SRC[:DST[:FLAG+FLAG...]]. A later mount replaces an earlier one with the same target.
func (o *Options) addBind(s Setting) error {
	parts := strings.Split(s.Value, ":")
	if len(parts) > 3 || parts[0] == "" {
		return errors.New("must be SRC[:DST[:FLAGS]]")
	}
	var b runtime.Bind
	switch source := parts[0]; {
	case source == "tmpfs":
		b.Tmpfs = true
	case source == "umount": // an inherited mount cannot be removed without privileges, only covered
		b.Tmpfs, b.ReadOnly = true, true
	case s.pyxis() && source[0] != '/' && source[0] != '.':
		return errors.New("a source is tmpfs, umount, or a path that starts with / or a dot")
	case path.IsAbs(source):
		b.Source = path.Clean(source)
	default:
		b.Source = path.Join(o.dir, source)
	}
	b.Target = b.Source
	if len(parts) > 1 {
		b.Target = parts[1]
	} else if s.pyxis() {
		b.Target = parts[0]
	}
	if s.pyxis() && strings.HasPrefix(b.Target, "./") { // relative to the container's root
		b.Target = b.Target[1:]
	}
	if b.Target = path.Clean(b.Target); !path.IsAbs(b.Target) || b.Target == "/" {
		return errors.New("the target must be an absolute path other than /")
	}
	if len(parts) == 3 {
		for flag := range strings.SplitSeq(parts[2], "+") {
			if err := setBindFlag(&b, flag, s.pyxis()); err != nil {
				return err
			}
		}
	}
	o.Binds = append(slices.DeleteFunc(o.Binds, func(old runtime.Bind) bool { return old.Target == b.Target }), b)
	return nil
}

func setBindFlag(b *runtime.Bind, flag string, pyxis bool) error {
	switch flag {
	case "ro", "rw":
		b.ReadOnly = flag == "ro"
	case "noexec", "exec":
		b.NoExec = flag == "noexec"
	case "bind", "rbind":
		b.NonRecursive = flag == "bind" && !pyxis // pyxis always adds rbind
	case "nofail":
		b.Optional = true
	case "", "defaults", "silent", "nosuid", "nodev", "private", "rprivate", "slave", "rslave",
		"x-create=auto", "x-create=dir", "x-create=file":
		// Every bind mount is nosuid and nodev, never propagates to the host, and has its target created.
	default:
		return fmt.Errorf("mount flag %.40q is not supported", flag)
	}
	return nil
}
