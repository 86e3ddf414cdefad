package wrapper

import (
	"cmp"
	"context"
	"encoding/csv"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
)

// withSharedDirs moves the wrapper into a view in which the user's shared directories are served. It returns the arguments
// with the bind mounts that the container lacks for them.
func (c *call) withSharedDirs(ctx context.Context, args []string) []string {
	if os.Getenv(shareddirs.Variable) == "" {
		return args
	}
	var parseErr error
	c.Command, parseErr = cmdline.Parse(args)
	// An instance has the mounts that it was started with.
	if errors.Is(parseErr, cmdline.ErrNoImage) || parseErr == nil && (!c.Starts() || strings.HasPrefix(c.ImageArg(), "instance://")) {
		return args
	}
	shared := container.ParseShared(nil, os.Stderr)
	siteErr := c.readSite(ctx)
	_ = shared.Enter(ctx, func([]string) error { return cmp.Or(parseErr, siteErr, c.checkViewable()) }) // ctx does not end
	if parseErr != nil || c.isSet("writable") {                                                         // a writable image gets no mount points
		return args
	}
	var flags []string
	for _, b := range shared.Binds(c.bindTargets()) {
		if utf8.ValidString(b.Source + b.Target) { // the real program fails on other names
			flags = append(flags, bindFlag(b))
		}
	}
	// They come first, so that they hide none of the user's.
	words := strings.Fields(c.Verb)
	return slices.Insert(slices.Clone(args), slices.Index(args, words[len(words)-1])+1, flags...)
}

// checkViewable returns an error unless the real program can run this command from a view.
func (o options) checkViewable() error {
	switch {
	case os.Geteuid() == 0: // its view has no user namespace
		return nil
	case o.site.OCIMode && !o.isSet("no-oci"):
		return errors.New("the site uses OCI mode")
	}
	return cmp.Or(o.checkUserMounts(), o.refuse("fakeroot", "sharens", "passphrase", "pem-path", "oci"))
}

func bindFlag(b runtime.Bind) string {
	if !strings.ContainsAny(b.Source+b.Target, `,:"\`) {
		return "--bind=" + b.String()
	}
	var line strings.Builder // --bind cannot quote, but older releases have nothing else
	_ = csv.NewWriter(&line).WriteAll([][]string{{"type=bind", "source=" + b.Source, "destination=" + b.Target, "ro"}})
	return "--mount=" + strings.TrimSuffix(line.String(), "\n")
}

// bindTargets returns where the user's options and variables mount something. The real program reports invalid ones.
func (o options) bindTargets() (targets []string) {
	binds, mounts := []string{o.site.Getenv("BIND"), o.site.Getenv("BINDPATH")}, []string{o.site.Getenv("MOUNT")}
	binds = append(binds, o.site.Getenv("SCRATCH"), o.site.Getenv("SCRATCHDIR"))
	if home := o.value("home"); strings.Contains(home, ":") && !o.isSet("no-home") {
		binds = append(binds, home)
	}
	for _, f := range o.Flags {
		switch f.Name {
		case "bind", "scratch":
			binds = append(binds, f.Value)
		case "mount":
			mounts = append(mounts, f.Value)
		}
	}
	add := func(target string) {
		if abs, err := filepath.Abs(target); target != "" && err == nil {
			targets = append(targets, abs)
		}
	}
	for bind := range strings.SplitSeq(strings.Join(binds, ","), ",") {
		source, rest, _ := strings.Cut(strings.TrimSpace(bind), ":")
		target, _, _ := strings.Cut(rest, ":")
		add(cmp.Or(target, source))
	}
	lines := csv.NewReader(strings.NewReader(strings.Join(mounts, "\n")))
	lines.FieldsPerRecord = -1
	records, _ := lines.ReadAll()
	for _, field := range slices.Concat(records...) {
		if key, value, _ := strings.Cut(field, "="); key == "destination" || key == "dst" || key == "target" {
			add(value)
		}
	}
	return targets
}
