package mounts

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/lazyfs/mountd"
)

// The entries of a mount's directory.
const (
	rootName   = "rootfs"
	ConfigName = "image.json"   // the image's environment and command
	BundleName = "config.json"  // a prolog may add it, to make the directory an OCI bundle
	idleName   = "idle"         // an empty file that exists while the mount belongs to no job
	useLogName = "cached-files" // lists the cached files that a reusable mount has opened; see store.Options.UseLog
)

const (
	maxConfig = 128 << 10 // ConfigName is in /run, which is memory, and a user can have many mounts
	aclAttr   = "system.posix_acl_access"
)

// IsMounted reports whether dir is a muster mount.
func IsMounted(dir string) bool {
	_, err := lazyfs.Mounted(dir)
	return err == nil
}

// IsAlive reports whether dir is a muster mount that still has a server.
func IsAlive(dir string) bool { return IsMounted(dir) && !lazyfs.Dead(dir) }

func unmount(ctx context.Context, dir string) (busy bool, err error) {
	defer RemoveDir(dir)
	if !IsMounted(dir) {
		return false, nil
	}
	return mountd.Remove(ctx, dir)
}

// startConfig encodes the part of an image's config that is needed to start programs.
func startConfig(c origin.Config) ([]byte, error) {
	type start struct {
		User       string   `json:",omitempty"`
		Env        []string `json:",omitempty"`
		Entrypoint []string `json:",omitempty"`
		Cmd        []string `json:",omitempty"`
		WorkingDir string   `json:",omitempty"`
	}
	b, err := json.Marshal(map[string]start{"config": {c.User, c.Env, c.Entrypoint, c.Cmd, c.WorkingDir}})
	if err == nil && len(b) > maxConfig {
		err = fmt.Errorf("its environment and command have %d bytes, at most %d can be mounted", len(b), maxConfig)
	}
	return b, err
}

// makeDir creates a mount point and the directory around it.
func makeDir(dir string, s Spec) error {
	parent := filepath.Dir(dir)
	config, err := startConfig(s.Image.ConfigFile)
	if err = cmp.Or(err, os.MkdirAll(filepath.Dir(parent), 0o755)); err != nil {
		return err
	}

	// Early versions gave the directory to the user, who may have left symbolic links in it.
	if err = os.Mkdir(parent, 0o700); errors.Is(err, fs.ErrExist) && os.Geteuid() == 0 {
		err = errors.Join(os.Lchown(parent, 0, 0), os.Chmod(parent, 0o700))
	}
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	_ = os.Remove(dir)
	if err := os.Mkdir(dir, 0o755); err != nil {
		if st, e := os.Lstat(dir); e != nil || !st.IsDir() {
			return err
		}
	}
	if s.Reusable {
		if err := createUseLog(dir); err != nil {
			return err
		}
	}
	_ = os.Remove(filepath.Join(parent, ConfigName))
	f, err := os.OpenFile(filepath.Join(parent, ConfigName), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	_, err = f.Write(config)
	return errors.Join(err, f.Chmod(0o644), f.Close(), GrantAccess(parent, s.UID))
}

// RemoveDir removes an unused mount point and the directory around it.
func RemoveDir(dir string) {
	_ = os.Remove(dir)
	_ = os.Remove(filepath.Join(filepath.Dir(dir), ConfigName))
	_ = os.Remove(filepath.Join(filepath.Dir(dir), BundleName))
	_ = os.Remove(idleMark(dir))
	_ = os.Remove(useLog(dir))
	_ = os.Remove(filepath.Dir(dir))
}

func useLog(dir string) string { return filepath.Join(filepath.Dir(dir), useLogName) }

func createUseLog(dir string) error {
	_ = os.Remove(useLog(dir))
	f, err := os.OpenFile(useLog(dir), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	return f.Close()
}

func idleMark(dir string) string { return filepath.Join(filepath.Dir(dir), idleName) }

func isMarkedIdle(dir string) bool {
	_, err := os.Lstat(idleMark(dir))
	return err == nil
}

// GrantAccess gives one user read access to path through an ACL. It stays owned by root: an owner could redirect
// root's mounts with symbolic links, or fill /run. An unprivileged agent grants nothing.
func GrantAccess(path string, uid uint32) error {
	if os.Geteuid() != 0 || uid == 0 {
		return nil
	}
	st, err := os.Lstat(path)
	if err != nil {
		return err
	}
	perm := uint32(4)
	if st.IsDir() {
		perm = 5
	}

	// linux/posix_acl_xattr.h: a version, then entries of a 16-bit tag, 16-bit permissions and an ID.
	const noID = ^uint32(0)
	acl, _ := binary.Append(nil, binary.LittleEndian, []uint32{
		2,
		0x01 | (perm|2)<<16, noID, // owner
		0x02 | perm<<16, uid,
		0x04, noID, // group
		0x10 | perm<<16, noID, // mask
		0x20, noID, // others
	})
	if err := unix.Lsetxattr(path, aclAttr, acl, 0); errors.Is(err, unix.EOPNOTSUPP) {
		return fmt.Errorf("%s: the file system does not support access control lists: choose another directory", path)
	} else if err != nil {
		return &os.PathError{Op: "setfacl", Path: path, Err: err}
	}
	return os.Lchown(path, 0, 0) // early versions gave it to the user
}

func revokeAccess(dir string) error {
	if err := os.Chmod(dir, 0o700); err != nil {
		return err
	}
	if err := unix.Lremovexattr(dir, aclAttr); err != nil && !errors.Is(err, unix.ENODATA) && !errors.Is(err, unix.EOPNOTSUPP) {
		return fmt.Errorf("%s: %w", dir, err)
	}
	return nil
}
