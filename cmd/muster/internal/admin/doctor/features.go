package doctor

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"golang.org/x/sys/unix"
)

// Features are what this node supports. They are found by trying, never from version numbers.
type Features struct {
	Version  string `json:"version"`
	Go       string `json:"go"`
	Platform string `json:"platform"`
	Kernel   string `json:"kernel"`
	Host     string `json:"host"`
	User     int    `json:"uid"`

	Fuse       bool          `json:"fuse"`            // /dev/fuse can be opened
	FuseHelper string        `json:"fusermount"`      // path, "" when not installed
	Overlay    bool          `json:"overlay"`         // the kernel has overlayfs
	UserNS     bool          `json:"user_namespaces"` // this user may make them
	Runtimes   []runtimeInfo `json:"runtimes"`        // only "builtin"
}

type runtimeInfo struct {
	Name    string `json:"name"`
	Path    string `json:"path"`    // empty
	Version string `json:"version"` // empty
	Usable  bool   `json:"usable"`
}

// Probe finds the features of this node.
func Probe(ctx context.Context, version string) Features {
	f := Features{Version: version, Go: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH, User: os.Geteuid()}
	f.Host, _ = os.Hostname()
	var u unix.Utsname
	if unix.Uname(&u) == nil {
		f.Kernel = unix.ByteSliceToString(u.Release[:])
	}
	if dev, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0); err == nil {
		f.Fuse = true
		_ = dev.Close()
	}
	f.FuseHelper, _ = exec.LookPath("fusermount3")
	f.Overlay = hasOverlay(f.Kernel)
	f.UserNS = mayUnshareUser(ctx)
	f.Runtimes = []runtimeInfo{{Name: "builtin", Usable: f.User == 0 || f.UserNS}}
	return f
}

// hasOverlay looks at what the kernel has loaded, and at the module otherwise: mounting loads it.
func hasOverlay(kernel string) bool {
	b, _ := os.ReadFile("/proc/filesystems")
	_, err := os.Stat("/lib/modules/" + kernel + "/kernel/fs/overlayfs")
	return strings.Contains(string(b), "\toverlay\n") || err == nil
}

// mayUnshareUser tries with a program that does nothing.
func mayUnshareUser(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	cmd := exec.CommandContext(ctx, "/proc/self/exe", "version", "--nothing")
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:   syscall.CLONE_NEWUSER,
		Unshareflags: syscall.CLONE_NEWNS, // makes a first mount call, which is what AppArmor denies
		UidMappings:  []syscall.SysProcIDMap{{ContainerID: os.Geteuid(), HostID: os.Geteuid(), Size: 1}},
		GidMappings:  []syscall.SysProcIDMap{{ContainerID: os.Getegid(), HostID: os.Getegid(), Size: 1}},
	}
	return cmd.Run() == nil
}

// Print writes the features as a table.
func (f Features) Print(w io.Writer) {
	yes := func(b bool) string { return map[bool]string{true: "yes", false: "no"}[b] }
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	defer tw.Flush()
	fmt.Fprintf(tw, "muster\t%s (%s, %s)\n", f.Version, f.Go, f.Platform)
	fmt.Fprintf(tw, "host\t%s, Linux %s, uid %d\n", f.Host, f.Kernel, f.User)
	fmt.Fprintf(tw, "FUSE\t%s\n", yes(f.Fuse))
	fmt.Fprintf(tw, "fusermount3\t%s\n", cmp.Or(f.FuseHelper, "none"))
	fmt.Fprintf(tw, "overlayfs\t%s\n", yes(f.Overlay))
	fmt.Fprintf(tw, "user namespaces\t%s\n", yes(f.UserNS))
}
