package credprovider

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const configFlag, binDirFlag = "image-credential-provider-config", "image-credential-provider-bin-dir"

// OfKubelet returns the arguments for Lookup from the flags of the running kubelet, or empty strings. proc is where procfs
// is mounted. The plug-ins will run as root, so only a process of the caller's own user, mount namespace and root directory counts.
func OfKubelet(proc string) (config, binDir string) {
	processes, _ := filepath.Glob(filepath.Join(proc, "[0-9]*"))
	for _, dir := range processes {
		name, _ := os.ReadFile(filepath.Join(dir, "comm")) // the process may have exited
		if !slices.Contains([]string{"kubelet", "k3s-server", "k3s-agent"}, strings.TrimSpace(string(name))) || !isOwn(proc, dir) {
			continue
		}
		cmdline, _ := os.ReadFile(filepath.Join(dir, "cmdline"))
		config, binDir = parseFlags(string(cmdline))
		if strings.HasPrefix(string(name), "k3s") {
			config, binDir = ofK3s(filepath.Join(dir, "root"), string(cmdline))
		}
		if filepath.IsAbs(config) && filepath.IsAbs(binDir) {
			return config, binDir
		}
	}
	return "", ""
}

// isOwn checks all four user IDs, because a set-user-ID program gets its name and arguments from an unprivileged user.
func isOwn(proc, dir string) bool {
	same := func(name string) bool {
		theirs, err := os.Stat(filepath.Join(dir, name))
		if err != nil {
			return false
		}
		ours, err := os.Stat(filepath.Join(proc, "thread-self", name))
		return err == nil && os.SameFile(theirs, ours)
	}
	userIDs := func(dir string) string {
		status, _ := os.ReadFile(filepath.Join(dir, "status"))
		_, rest, _ := strings.Cut(string(status), "\nUid:")
		line, _, _ := strings.Cut(rest, "\n")
		return line
	}
	ids := userIDs(dir)
	return ids != "" && ids == userIDs(filepath.Join(proc, "thread-self")) && same("ns/mnt") && same("root")
}

// parseFlags reads a command line as procfs shows it. k3s takes kubelet's flags as --kubelet-arg NAME=VALUE.
func parseFlags(cmdline string) (config, binDir string) {
	args := strings.Split(cmdline, "\x00")
	for i, arg := range args {
		name, value, ok := strings.Cut(strings.TrimLeft(strings.TrimPrefix(arg, "--kubelet-arg="), "-"), "=")
		if !ok && i+1 < len(args) {
			value = args[i+1]
		}
		switch name {
		case configFlag:
			config = value
		case binDirFlag:
			binDir = value
		}
	}
	return config, binDir
}
