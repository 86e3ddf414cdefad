package runtime

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A Limit is something that a container's root file system cannot do on this kernel, in words for its user.
type Limit string

// The limits of a root that was meant to be writable.
const (
	NoLimit       Limit = ""
	LimitReadOnly Limit = "the image is read-only, because this kernel has no overlayfs for ordinary users (Linux 5.11)"
	LimitRemoval  Limit = "the image's directories cannot be removed or moved: before Linux 6.6, that needs a writable " +
		"layer on a local disk"
)

// Support is what an ordinary user's containers can do on this node. Each string is an error, or empty if it worked.
type Support struct {
	Container string // creating one at all; if that fails, nothing else was tried
	Write     string // creating a file in the image
	Remove    string // removing a directory of the image
	Share     string // passing the mount to another process, for ranks and saving
	Named     string // a container with HoldOptions.Layer
	Scratch   string // not an error: the directory on disk that holds writable layers, if they are not in memory
}

// ProbeOptions say how Probe's containers keep what they write.
type ProbeOptions struct {
	Scratch      string // as in HoldOptions
	WritableSize int64  // as in HoldOptions
	Layers       string // the parent directory of HoldOptions.Layer
}

const (
	// probeName as os.Args[0] makes this program the child of Probe.
	probeName    = "muster-probe"
	probeTimeout = 30 * time.Second
	nobody       = 65534
)

// Probe finds out what works by creating containers with program, which must link this package. Security modules decide
// by the program's path. If the caller is root, the user is nobody.
func Probe(ctx context.Context, program string, o ProbeOptions) (s Support, err error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	input, err := json.Marshal(o)
	if err != nil {
		return s, err
	}
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, program)
	cmd.Args, cmd.Dir, cmd.WaitDelay = []string{probeName}, "/", closeWait
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), &stderr
	if os.Geteuid() == 0 {
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
	}
	out, err := cmd.Output()
	if err != nil {
		return s, fmt.Errorf("%w %.200s", err, bytes.TrimSpace(stderr.Bytes()))
	}
	return s, json.Unmarshal(out, &s)
}

// probeMain is the other side of Probe.
func probeMain() error {
	var o ProbeOptions
	if err := json.NewDecoder(os.Stdin).Decode(&o); err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(probe(context.Background(), o))
}

func probe(ctx context.Context, o ProbeOptions) (s Support) {
	h, err := hold(ctx, holdSetup{Options: HoldOptions{Scratch: o.Scratch, WritableSize: o.WritableSize}, Sample: true})
	if err != nil {
		return Support{Container: err.Error()}
	}
	defer h.Close()
	root := fmt.Sprintf("/proc/%d/root", h.Pid)
	s.Write = causeOf(os.WriteFile(root+"/new", nil, 0o644))
	s.Remove = causeOf(os.RemoveAll(filepath.Join(root, filepath.Dir(sampleFile))))
	clone, err := requestClone(h.wire)
	_ = clone.Close()
	s.Share = causeOf(err)
	s.Named = causeOf(probeLayer(ctx, o.Layers))
	if h.MustStay() {
		s.Scratch = filepath.Dir(h.scratch.path())
	}
	return s
}

func probeLayer(ctx context.Context, parent string) error {
	dir, err := os.MkdirTemp(parent, "muster-probe-")
	if err != nil {
		return err
	}
	defer RemoveLayer(dir)
	h, err := hold(ctx, holdSetup{Options: HoldOptions{Layer: dir}, Sample: true})
	if err == nil {
		h.Close()
	}
	return err
}

// causeOf leaves out paths, which are the probe's own.
func causeOf(err error) string {
	if errno, ok := errors.AsType[unix.Errno](err); ok {
		return errno.Error()
	}
	if err != nil {
		return err.Error()
	}
	return ""
}

const sampleFile = "dir/file"

// sampleTree puts a minimal read-only image on s.tree, in place of adoptTree.
func (s *stage) sampleTree() error {
	if err := s.separate(); err != nil {
		return err
	}
	if err := s.private(); err != nil {
		return err
	}
	if err := mountFS("muster-sample", s.tree, "tmpfs", 0, "mode=0755"); err != nil {
		return os.NewSyscallError("mount", err)
	}
	file := filepath.Join(s.tree, sampleFile)
	if err := errors.Join(os.Mkdir(filepath.Dir(file), 0o755), os.WriteFile(file, nil, 0o644)); err != nil {
		return err
	}
	return os.NewSyscallError("remount", mountFS("", s.tree, "", unix.MS_REMOUNT|unix.MS_RDONLY, ""))
}

// appArmorSwitch is 1 where AppArmor lets only programs with a profile use user namespaces, as on Ubuntu 24.04.
var appArmorSwitch = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns"

// AppArmorRestricts reports whether ordinary users' containers need an AppArmor profile on this node.
func AppArmorRestricts() bool {
	b, _ := os.ReadFile(appArmorSwitch)
	return string(bytes.TrimSpace(b)) == "1"
}

// blameAppArmor explains a denied namespace or first mount, if AppArmor is the likely cause.
func blameAppArmor(err error) error {
	if !errors.Is(err, ErrUnsupported) || !errors.Is(err, os.ErrPermission) || !AppArmorRestricts() {
		return err
	}
	program, _ := os.Readlink(selfExe)
	return fmt.Errorf("%w; AppArmor restricts user namespaces on this node, so %s needs a profile: "+
		"ask the administrator to run 'muster install apparmor'", err, program)
}
