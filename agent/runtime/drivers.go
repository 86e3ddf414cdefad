package runtime

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	specs "github.com/opencontainers/runtime-spec/specs-go"

	"github.com/muster-hpc/muster/agent/runtime/internal/ldcache"
)

// Drivers is what device drivers need in a container besides bind mounts.
type Drivers struct {
	Libraries []string     // paths in the container to add to the dynamic linker's cache
	Hooks     []specs.Hook // host programs that run once all mounts are in place, as OCI createContainer hooks do
	Groups    []int        // supplementary groups; only root can grant them
	NVIDIA    *NVIDIA      `json:",omitempty"`
	// PMILibrary is the host path of the launcher's PMI library. Tasks may load the library by the same path in the container.
	PMILibrary string `json:",omitempty"`
}

const (
	defaultHookTimeout = 5 * time.Minute // ldconfig reads from every library of a lazily mounted image
	linkerCache        = "/etc/ld.so.cache"
	maxLinkerCache     = 64 << 20
)

// installDrivers completes the root file system once the drivers' files are mounted.
func (s *stage) installDrivers() error {
	compat, err := s.matchNVIDIA(s.spec.Drivers.NVIDIA)
	if err != nil {
		return err
	}
	if err := s.registerLibraries(slices.Concat(s.spec.Drivers.Libraries, compat)); err != nil {
		return fmt.Errorf("adding driver libraries to %s: %w", linkerCache, err)
	}
	// Install the PMI library last, because hooks rebuild the linker's cache. Ignore a failure, because many tasks never load the
	// library.
	defer func() { _ = s.installPMI(s.spec.Drivers.PMILibrary) }()
	if len(s.spec.Drivers.Hooks) == 0 {
		return nil
	}
	bundle, err := s.writeBundle(specs.Spec{
		Version: ociVersion, Root: &specs.Root{Path: s.root}, Process: &specs.Process{Cwd: "/"}, Linux: &specs.Linux{},
	})
	if err != nil {
		return err
	}
	state := specs.State{Version: ociVersion, ID: "muster", Status: specs.StateCreating, Pid: os.Getpid(), Bundle: bundle}
	for _, h := range s.spec.Drivers.Hooks {
		s.reveal(append([]string{h.Path}, h.Args...)...)
		if err := runHook(h, state); err != nil {
			return fmt.Errorf("device hook %s: %w", h.Path, err)
		}
	}
	return nil
}

// runHook runs h as the OCI runtime specification describes: with the container's state on its standard input.
func runHook(h specs.Hook, state specs.State) error {
	input, err := json.Marshal(state)
	if err != nil {
		return err
	}
	timeout := defaultHookTimeout
	if h.Timeout != nil && *h.Timeout > 0 {
		timeout = time.Duration(*h.Timeout) * time.Second
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, h.Path)
	cmd.Args, cmd.Env = h.Args, append([]string{"PATH=" + DefaultPath}, h.Env...)
	cmd.Dir, cmd.Stdin, cmd.WaitDelay = state.Bundle, bytes.NewReader(input), closeWait
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	out, err := cmd.CombinedOutput()
	switch {
	case err != nil && ctx.Err() != nil:
		return fmt.Errorf("timed out after %s", timeout)
	case err != nil && len(out) > 0:
		return fmt.Errorf("%w: %.500s", err, bytes.TrimSpace(out))
	}
	return err
}

// registerLibraries adds libraries to the linker's cache, and their directories to ldconfig's configuration, so that
// they stay when the container runs ldconfig.
func (s *stage) registerLibraries(libraries []string) error {
	if len(libraries) == 0 {
		return nil
	}
	cache, err := readBeneath(s.root, linkerCache, maxLinkerCache)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var dirs []string
	for _, l := range libraries {
		if line := filepath.Dir(l) + "\n"; !slices.Contains(dirs, line) {
			dirs = append(dirs, line)
		}
	}
	err = s.replaceFile(linkerCache, ldcache.Add(cache, libraries))
	if err == nil {
		err = s.replaceFile("/etc/ld.so.conf.d/00-muster.conf", []byte(strings.Join(dirs, "")))
	}
	if errors.Is(err, syscall.EROFS) {
		return nil // a kernel without unprivileged overlays, where ldconfig cannot write either
	}
	return err
}
