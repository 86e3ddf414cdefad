package runtime

import (
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// startBuiltin changes the stage's own root, which also releases the host's mounts.
func (s *stage) startBuiltin(_ string, p process) (running, error) {
	if s.replacesOCIRuntime() {
		p.NewKeyring = true
		if err := s.protectKernelFiles(); err != nil {
			return running{}, err
		}
	}
	if err := s.pivot(); err != nil {
		return running{}, err
	}
	return s.startThrough(nil, nil, p)
}

// replacesOCIRuntime reports whether releases up to 0.3.0 would have chosen runc or crun, whose protections then still apply.
// Elsewhere, scripts may rely on writing to /proc/sys and on the caller's keyring.
func (s *stage) replacesOCIRuntime() bool {
	if s.user || s.o.Runtime != "" {
		return false
	}
	_, runcErr := lookPath("runc")
	_, crunErr := lookPath("crun")
	return runcErr == nil || crunErr == nil
}

// startBwrap uses bubblewrap. Devices are allowed because the stage has chosen them.
func (s *stage) startBwrap(binary string, p process) (running, error) {
	return s.startThrough([]string{binary, "--unshare-user", "--dev-bind", s.root, "/", "--"}, nil, p)
}

// startChRun uses Charliecloud, which always mounts $TMPDIR and some paths of the host over those of the image.
func (s *stage) startChRun(binary string, p process) (running, error) {
	if err := s.substitute("/dev", "/sys", "/etc/hosts", "/etc/resolv.conf", "/etc/machine-id"); err != nil {
		return running{}, err
	}
	args := []string{binary, "--no-passwd"}
	if !s.spec.ReadOnly {
		args = append(args, "--write")
	}
	return s.startThrough(append(args, s.root, "--"), []string{"TMPDIR=" + filepath.Join(s.root, "tmp")}, p)
}

// startApptainer uses Apptainer. It cannot bind a root that has submounts, so it gets the overlay alone, and the
// submounts as its own bind mounts.
func (s *stage) startApptainer(binary string, p process) (running, error) {
	bare := filepath.Join(s.dir, "bare")
	if err := mountFS(s.root, bare, "", unix.MS_BIND, ""); err != nil {
		return running{}, os.NewSyscallError("bind mount", err)
	}
	mounts, err := s.submounts()
	if err != nil {
		return running{}, err
	}
	// Apptainer looks up the caller, and replaces the image's account files unless they are bind mounts.
	if err := s.substitute(passwdFile, groupFile); err != nil {
		return running{}, err
	}
	for _, file := range []string{passwdFile, groupFile} {
		if st, err := os.Lstat(s.root + file); err == nil && st.Mode().IsRegular() && !hostpath.AnyContains(mounts, file) {
			mounts = append(mounts, file)
		}
	}
	args := []string{
		binary, "--silent", "exec", "--userns", "--cleanenv", "--no-home", "--pwd", "/",
		"--no-mount", "home,cwd,tmp,hostfs,bind-paths,dev,proc,sys,devpts",
	}
	if !s.spec.ReadOnly {
		args = append(args, "--writable")
	}
	csv := func(field string) string { return `"` + strings.ReplaceAll(field, `"`, `""`) + `"` }
	for _, m := range mounts {
		args = append(args, "--mount", "type=bind,"+csv("source="+s.root+m)+","+csv("destination="+m))
	}
	return s.startThrough(append(args, bare), []string{"APPTAINER_CONFIGDIR=" + filepath.Join(s.dir, "state")}, p)
}

// substitute mounts paths of the container over those of the host, in the stage's namespace, where both exist.
func (s *stage) substitute(paths ...string) error {
	for _, path := range paths {
		if _, err := os.Stat(path); err != nil {
			continue
		}
		ours, err := beneath(s.root, path, missingFails)
		if err != nil {
			continue
		}
		err = bindInto("/", ours, path, 0)
		_ = ours.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

// submounts returns the outermost mount points in the container.
func (s *stage) submounts() (paths []string, err error) {
	mounts, err := mountinfo.GetMounts(mountinfo.PrefixFilter(s.root))
	slices.SortFunc(mounts, func(a, b *mountinfo.Info) int { return strings.Compare(a.Mountpoint, b.Mountpoint) })
	for _, m := range mounts {
		if path := strings.TrimPrefix(m.Mountpoint, s.root); path != "" && !hostpath.AnyContains(paths, path) {
			paths = append(paths, path)
		}
	}
	return paths, err
}
