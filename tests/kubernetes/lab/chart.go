package lab

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Where the chart is installed.
const (
	Namespace = "muster"
	Release   = "muster"
)

// InstallChart pushes the image of a muster binary, installs or upgrades the chart of this checkout, and waits until it
// is ready. args are further arguments for helm.
func (c *Cluster) InstallChart(ctx context.Context, binary string, args ...string) error {
	configs, err := configsDir(ctx)
	if err != nil {
		return err
	}
	return c.InstallChartFrom(ctx, filepath.Join(configs, "chart"), binary, args...)
}

// InstallChartFrom is InstallChart for the chart in a directory.
func (c *Cluster) InstallChartFrom(ctx context.Context, chart, binary string, args ...string) error {
	ref, err := c.PushMuster(ctx, binary)
	if err != nil {
		return err
	}
	repository, tag, _ := strings.Cut(ref, ":")
	_, err = c.Helm(ctx, append([]string{
		"upgrade", "--install", Release, chart, "--namespace", Namespace, "--create-namespace",
		"--set", "image.repository=" + repository, "--set-string", "image.tag=" + tag, "--wait",
	}, args...)...)
	return err
}

// PushMuster pushes the image of a muster binary, and returns its reference.
func (c *Cluster) PushMuster(ctx context.Context, binary string) (ref string, err error) {
	configs, err := configsDir(ctx)
	if err != nil {
		return "", err
	}
	program, err := os.ReadFile(binary)
	if err != nil {
		return "", err
	}
	tag := fmt.Sprintf("%.6x", sha256.Sum256(program))
	layout := filepath.Join(c.Dir, "muster-"+tag)
	if _, err := os.Stat(filepath.Join(layout, "index.json")); err != nil {
		if _, err := output(exec.CommandContext(ctx, "go", "run", filepath.Join(configs, "image"), binary, layout)); err != nil {
			return "", err
		}
	}
	ref = Public + "/muster:" + tag
	return ref, c.Push(ctx, ref, layout)
}

func configsDir(ctx context.Context) (string, error) {
	top, err := output(exec.CommandContext(ctx, "go", "list", "-m", "-f", "{{.Dir}}"))
	return filepath.Join(strings.TrimSpace(top), "configs/kubernetes"), err
}
