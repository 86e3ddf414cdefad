package container

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
	"github.com/muster-hpc/muster/internal/hostpath"
)

func (p *plan) addBinds() error {
	for _, s := range p.Binds {
		binds, err := p.parseBinds(s)
		if err != nil {
			return input.Errorf("%v", err)
		}
		p.run.Binds = append(p.run.Binds, binds...)
	}
	p.run.Shared = p.Shared.List
	return nil
}

// checkCovering returns an error if a mount on one of dirs would make a bind mount fail. In a user namespace, the kernel
// refuses one that leaves out the mounts below its source.
func (p *plan) checkCovering(dirs []shareddirs.Dir) error {
	for _, b := range p.run.Mounts() {
		if !b.NonRecursive {
			continue
		}
		source, err := filepath.EvalSymlinks(b.Source)
		isBelow := func(d shareddirs.Dir) bool {
			return d.Real != source && hostpath.Contains(source, d.Real) || d.Cache && hostpath.Contains(d.Real, source)
		}
		if err == nil && slices.ContainsFunc(dirs, isBelow) {
			return fmt.Errorf("the bind mount %s is not recursive", b)
		}
	}
	return nil
}

// parseBinds reads one --bind. That is a list, unless the files show that a comma or a keyword is part of a name.
func (p *plan) parseBinds(s string) ([]runtime.Bind, error) {
	source, rest, _ := strings.Cut(s, ":")
	oddSource := (strings.Contains(source, ",") || isKeyword(source)) && exists(source)
	_, next, _ := strings.Cut(rest, ",")
	next, _, _ = strings.Cut(strings.ReplaceAll(next, ",", ":"), ":")
	oddTarget := next != "" && next[0] != '/' && next[0] != '.' && !isKeyword(next) && !exists(next)
	if oddSource || oddTarget {
		b, err := runtime.ParseBind(s)
		if err == nil && !oddSource {
			p.warnings = append(p.warnings, fmt.Sprintf("--bind: there is no file %q, so the one target is %q", next, b.Target))
		}
		return []runtime.Bind{b}, err
	}
	binds, err := runtime.BindSyntax{Dir: p.run.Dir}.ParseList(s)
	if err == nil && len(binds) == 0 {
		err = errors.New("names no path")
	}
	if err != nil {
		return nil, fmt.Errorf("bind %q: %w", s, err)
	}
	return binds, nil
}

func isKeyword(source string) bool { return source == "tmpfs" || source == "umount" }

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}
