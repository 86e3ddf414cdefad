package apptainer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/term"
)

// pullFlags are all that a pull or build may have for muster to do it.
var pullFlags = []string{
	"force", "name", "dir", "no-https", "nohttps", "disable-cache", "tmpdir", "no-cleanup", "quiet", "silent", "nocolor",
}

// pull writes the SIF in place of the real program.
func (c *call) pull(ctx context.Context) error {
	ref := c.ImageArg()
	file, err := c.outputFile()
	if err != nil {
		return err
	}
	flags, err := c.registryFlags(ref)
	if err != nil {
		return err
	}
	// In a process of its own, so that no failure, not even a lack of memory, keeps the real program from running.
	cmd := exec.CommandContext(ctx, "/proc/self/exe", slices.Concat([]string{"pull", "--force"}, flags, []string{"--", ref, file})...)
	cmd.Args[0], cmd.SysProcAttr = "muster", &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	if os.Getenv(SwitchVariable) == "verbose" || term.IsTerminal(2) && c.option("quiet") == "" && c.option("silent") == "" {
		cmd.Stderr = os.Stderr
	}
	runtime.LockOSThread() // the signal comes when the starting thread exits
	defer runtime.UnlockOSThread()
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("muster pull: %w", err)
	}
	explain("%s is written to %s", ref, file)
	return errPulled
}

// outputFile returns the file that the real program would write, if muster can do so instead.
func (c *call) outputFile() (string, error) {
	if !strings.HasPrefix(c.ImageArg(), "docker://") {
		return "", errors.New("the source is not a docker:// image")
	}
	for _, f := range c.Flags {
		if !slices.Contains(pullFlags, f.Name) {
			return "", fmt.Errorf("--%s is in effect", f.Name)
		}
	}
	// These may come from the environment.
	if err := c.refuse("sandbox", "pull-arch", "build-arch", "fixperms", "encryption-passphrase", "encryption-pem-path"); err != nil {
		return "", err
	}
	file := c.Output
	if c.Verb == "pull" {
		name, given := c.Value("name")
		if !given {
			name = c.option("pull-name")
		}
		file = filepath.Join(c.option("dir", "PULLDIR", "PULLFOLDER"), cmp.Or(name, file, defaultFileName(c.ImageArg())))
	}
	info, err := os.Lstat(file)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Mode().IsRegular() && c.option("force") != "" {
		return filepath.Abs(file)
	}
	return "", fmt.Errorf("%s exists", file)
}

// defaultFileName is the name that "pull" gives to an image.
func defaultFileName(uri string) string {
	name, rest, hasTag := strings.Cut(path.Base(uri), ":")
	if !hasTag {
		rest = "latest"
	}
	tag, _, _ := strings.Cut(rest, ":")
	return name + "_" + tag + ".sif"
}
