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
	"github.com/muster-hpc/muster/internal/hostpath"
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
	c.env = append(c.env, shared.Env(c.env)...)
	siteErr := c.readSite(ctx)
	// The error is ignored because ctx is never cancelled.
	_ = shared.Enter(ctx, func([]shareddirs.Dir) error { return cmp.Or(parseErr, siteErr, c.checkViewable()) })
	// Other mounts may be unknown, and a writable image gets no mount points.
	if parseErr != nil || siteErr != nil || c.isSet("writable") {
		return args
	}
	var flags []string
	for _, b := range c.sharedBinds(shared.List) {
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
	fields := []string{"type=bind", "source=" + b.Source, "destination=" + b.Target}
	if b.ReadOnly {
		fields = append(fields, "ro")
	}
	var line strings.Builder // --bind cannot quote, but older releases have nothing else
	_ = csv.NewWriter(&line).WriteAll([][]string{fields})
	return "--mount=" + strings.TrimSuffix(line.String(), "\n")
}

// sharedBinds returns the bind mounts of shared directories that the site allows, and that would hide no other mount.
func (o options) sharedBinds(shared shareddirs.List) []runtime.Bind {
	if o.site.Binds.Restricted {
		return nil
	}
	early := o.earlyMounts(o.site.Binds.Paths)
	shared.Dirs = slices.DeleteFunc(slices.Clone(shared.Dirs), func(d shareddirs.Dir) bool {
		return slices.ContainsFunc(early, func(b runtime.Bind) bool {
			return hostpath.Contains(d.Path, b.Target) || hostpath.Contains(d.Real, b.Target)
		})
	})
	return shared.Binds(slices.Concat(early, o.userMounts()))
}

// earlyMounts returns the mounts that precede all of --bind and --mount, except those of a host path on itself.
func (o options) earlyMounts(ofSite []string) []runtime.Bind {
	binds := slices.DeleteFunc(parseBinds(ofSite), o.skipsSiteBind)
	if !o.isSet("no-home") {
		binds = append(binds, parseBinds([]string{o.value("home")})...)
	}
	binds = slices.DeleteFunc(binds, func(b runtime.Bind) bool { return b.Source == b.Target })
	return append(binds, parseBinds(o.list("scratch"))...)
}

// skipsSiteBind reports whether the options disable a "bind path".
func (o options) skipsSiteBind(b runtime.Bind) bool {
	disabled := strings.Split(strings.Join(o.list("no-mount"), ","), ",")
	return slices.ContainsFunc([]string{"contain", "containall", "compat"}, o.isSet) ||
		slices.Contains(disabled, "bind-paths") || slices.Contains(disabled, b.Target)
}

// userMounts returns those of --bind and --mount. The real program reports invalid ones.
func (o options) userMounts() []runtime.Bind {
	binds := parseBinds(o.list("bind"))
	lines := csv.NewReader(strings.NewReader(strings.Join(o.list("mount"), "\n")))
	lines.FieldsPerRecord = -1
	records, _ := lines.ReadAll()
	for _, field := range slices.Concat(records...) {
		key, value, _ := strings.Cut(field, "=")
		if value != "" && (key == "destination" || key == "dst" || key == "target") {
			binds = append(binds, runtime.Bind{Target: absolute(value)})
		}
	}
	return binds
}

// parseBinds reads the sources and targets in lists of SOURCE[:TARGET[:OPTIONS]].
func parseBinds(lists []string) (binds []runtime.Bind) {
	for bind := range strings.SplitSeq(strings.Join(lists, ","), ",") {
		source, rest, _ := strings.Cut(strings.TrimSpace(bind), ":")
		target, _, _ := strings.Cut(rest, ":")
		if source != "" {
			binds = append(binds, runtime.Bind{Source: absolute(source), Target: absolute(cmp.Or(target, source))})
		}
	}
	return binds
}

// absolute returns path itself if the working directory is unknown.
func absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		return abs
	}
	return path
}
