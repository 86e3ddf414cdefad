package wrapper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/outage"
)

// pullFlags are all that a pull or build may have for muster to do it.
var pullFlags = []string{
	"force", "name", "dir", "no-https", "nohttps", "disable-cache", "tmpdir", "no-cleanup", "quiet", "silent", "nocolor",
	"docker-username", "docker-password",
}

// formatOptions change what a command writes, and may come from the environment.
var formatOptions = map[string][]string{
	"pull": {"sandbox", "reproducible", "with-cosign"},
	"build": {
		"sandbox", "reproducible", "fakeroot", "fix-perms", "passphrase", "pem-path", "mksquashfs-args", "remote", "data", "json",
		"section", "update",
	},
}

var errOutputExists = errors.New("file already exists")

// pull writes the SIF in place of the real program.
func (c *call) pull(ctx context.Context) error {
	file, err := c.outputFile()
	if err != nil {
		return err
	}
	s := c.newSource(c.ImageArg())
	if c.Verb == "build" { // it caches layers, but no SIF
		s.Entry.Cache = c.openCache()
	} else {
		s, err = c.lookUpForPull(ctx)
	}
	if err != nil {
		return err
	}
	if s.hasEntry() {
		err = c.copyFromCache(ctx, s, file)
	} else {
		err = replaceFile(file, sifMode, func(f *os.File) error { return c.convert(ctx, s, f.Name()) })
	}
	if err != nil {
		return err
	}
	explain("%s is written to %s", s.URI, file)
	return errPulled
}

// lookUpForPull returns a source without an entry if this node has no route to the registry. The conversion then asks the agent,
// and falls back on cached layers. Without an agent, a cached SIF of the newest known version serves.
func (c *call) lookUpForPull(ctx context.Context) (source, error) {
	cache, unresolved := c.openCache(), c.newSource(c.ImageArg())
	if ref, _ := origin.ParseReference(unresolved.URI); ref.Digest != "" && c.lastEntry(cache).Find() != "" { // it needs no registry
		unresolved.Digest, unresolved.Entry = ref.Digest, c.lastEntry(cache)
		return unresolved, nil
	}
	if c.opener.HasSeeds() && isDocker(unresolved.URI) {
		s, hasConnected, err := c.lookUpBriefly(ctx, cache)
		if !origin.Unavailable(err) {
			return s, err
		}
		if !hasConnected {
			return unresolved, nil
		}
	}
	s, err := c.lookUpPatiently(ctx, cache)
	if !outage.IsNoRoute(err) {
		return s, err
	}
	last := c.lastEntry(cache)
	c.awaitDownload(ctx, last)
	switch {
	case !c.isCached(last):
		return s, err
	case last.Find() != "" && !c.opener.UsesAgent():
		warnOfCachedVersion(unresolved.URI, last)
		unresolved.Entry = last
	}
	return unresolved, nil
}

func (c *call) copyFromCache(ctx context.Context, s source, file string) error {
	cached, err := c.cachedSIF(ctx, s)
	if err != nil {
		return err
	}
	began := time.Now()
	defer func() { c.waited.Copy = time.Since(began) }()
	defer c.opener.WatchWait(c.ImageArg(), c.waited, control.PartCopy)()
	from, err := os.Open(cached)
	if err != nil {
		return err
	}
	defer from.Close()
	return replaceFile(file, pulledMode, func(to *os.File) error {
		_, err := io.Copy(to, from)
		return err
	})
}

// outputFile returns the file that the real program would write, if muster can do so instead.
func (o options) outputFile() (string, error) {
	for _, f := range o.Flags {
		if !slices.Contains(pullFlags, f.Name) {
			return "", fmt.Errorf("--%s is in effect", f.Name)
		}
	}
	if err := cmp.Or(o.checkSwitches("force"), o.refuse(formatOptions[o.Verb]...)); err != nil {
		return "", err
	}
	file, abs := o.Output, filepath.Abs
	if o.Verb == "pull" {
		file = cmp.Or(o.value("name"), file, DefaultFileName(o.ImageArg()))
		if dir := o.value("dir"); dir != "" {
			file = filepath.Join(dir, file)
		}
		abs = hostpath.Abs // "pull" lets the kernel resolve "..", whereas "build" does not
	}
	file, err := abs(file)
	if err != nil {
		return "", err
	}
	info, err := os.Lstat(file)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Mode().IsRegular() && o.isSet("force") {
		return file, nil
	}
	return "", fmt.Errorf("%s: %w", file, errOutputExists)
}

// DefaultFileName is the name that "pull" gives to an image.
func DefaultFileName(uri string) string {
	name, rest, hasTag := strings.Cut(path.Base(uri), ":")
	if !hasTag {
		rest = "latest"
	}
	tag, _, _ := strings.Cut(rest, ":")
	return name + "_" + tag + ".sif"
}
