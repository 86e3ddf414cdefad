package wrapper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/internal/jobenv"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/internal/sitepolicy"
)

// mountOptions need the real image file, or IDs that the mount's user namespace does not have.
var mountOptions = []string{"writable", "fakeroot", "unsquash", "sharens", "passphrase", "pem-path", "boot"}

// start executes the real program on an image from a registry. It returns only if that is not possible.
func (c *call) start(ctx context.Context) error {
	cache := c.openCache()
	policy, isDigest := c.opener.Config.PullPolicy(), strings.Contains(c.ImageArg(), "@")
	hasDigest := isDigest && c.isInEntry(c.lastEntry(cache))
	hasVersion := policy.PrefersCache() && c.isCached(c.lastEntry(cache))
	if hasDigest || hasVersion || policy == control.PullNever {
		err := c.startCached(ctx, cache, nil)
		if sitepolicy.IsRefusal(err) {
			return err
		}
		explain("not starting from the cache: %v", err)
	}
	if policy == control.PullNever {
		return finalAnswer{control.NeverPulled(c.ImageArg())}
	}
	s, err := c.lookUpOrJoin(ctx, cache)
	needsNoRegistry := isDigest || policy.PrefersCache()
	agentMayHaveIt := needsNoRegistry && origin.Unavailable(err)
	if outage.IsNoRoute(err) || agentMayHaveIt {
		return errors.Join(err, c.startCached(ctx, cache, open.ErrUsedCache))
	}
	if err != nil {
		return err
	}
	return c.startFrom(ctx, s)
}

// startFrom starts the container from the image's cached SIF. If there is no SIF yet, it mounts the image instead. If mounting is
// not possible, it converts the image to a SIF first.
func (c *call) startFrom(ctx context.Context, s source) error {
	if s.Entry.Find() == "" {
		err := c.startLazily(ctx, c.viewOf(s))
		if !s.hasEntry() && c.checkMountable() != nil {
			return fmt.Errorf("%w, and there is no cache", err)
		}
		if !s.hasEntry() || sitepolicy.IsRefusal(err) {
			return err
		}
		explain("not mounting %s: %v", s.URI, err)
	}
	file, err := c.cachedSIF(ctx, s)
	if err != nil {
		return err
	}
	return c.startSIF(ctx, file, nil)
}

// startSIF starts the container from a SIF in Apptainer's cache, which the job's nodes share if they can. lookup is the outcome of
// asking the registry, as for open.RecordWaited.
func (c *call) startSIF(ctx context.Context, file string, lookup error) error {
	if c.waited.Lookup >= open.SlowStart { // under the image's name, or reports would blame the file
		c.recordWaited(lookup)
	}
	err := c.startShared(ctx, file)
	if sitepolicy.IsRefusal(err) {
		c.tellRefusedPath(file)
	}
	return c.execReal(c.WithImage(file)) // with the URI, it would ask the registry again
}

func (c *call) startFromPeers(ctx context.Context, s source, cache apptainer.Cache) error {
	explain("this node cannot reach the registry; asking its peers for their version of %s", s.URI)
	v := c.viewOf(s)
	v.Source.Entry.Cache, v.StagedOnly = cache, true
	err := c.startLazily(ctx, v)
	explain("no peer provides %s: %v", s.URI, err)
	return err
}

func (c *call) isInStore() bool {
	st, err := c.opener.Config.OpenStore()
	if err != nil {
		return false
	}
	defer st.Close()
	return hasImage(st, c.ImageArg())
}

// startCached runs the newest known version of the image. lookup is open.ErrUsedCache if the registry has been asked in vain, and
// otherwise nil.
func (c *call) startCached(ctx context.Context, cache apptainer.Cache, lookup error) error {
	last := c.agreeOnLast(cache)
	c.awaitDownload(ctx, last)
	s := c.newSource(c.ImageArg())
	file := last.Find()
	recorded, hasLayers := c.withAllLayers(last)
	isInEntry := file != "" || hasLayers
	if lookup != nil && isInEntry {
		warnOfCachedVersion(s.URI, last)
	}
	switch {
	case file != "":
		ref, _ := origin.ParseReference(s.URI) // otherwise there would be no entry
		if err := c.approve(ctx, source{URI: s.URI, Digest: ref.Digest, Entry: last}); err != nil {
			return err
		}
		return c.startSIF(ctx, file, lookup)
	case hasLayers:
		return c.startFrom(ctx, recorded)
	case c.isInStore(): // package open applies the same rule there
		s.Entry.Cache = cache
		return c.startLazily(ctx, c.viewOf(s))
	case c.opener.UsesAgent() && c.checkMountable() == nil:
		return c.startFromPeers(ctx, s, cache)
	}
	return errors.New("the image is not cached")
}

// agreeOnLast returns the entry of the image's newest known version. If the step's first node runs another version, it pins the
// image to that one, because nodes may have separate caches.
func (c *call) agreeOnLast(cache apptainer.Cache) apptainer.Entry {
	s := c.newSource(c.ImageArg())
	last := c.lastEntry(cache)
	record, recordErr := last.Record() // the real program leaves none
	ref, err := origin.ParseReference(s.URI)
	if recordErr != nil || err != nil || ref.Digest != "" {
		return last
	}
	s.Digest = record.Digest
	agreed := c.stepVersion(s)
	if agreed == s.Digest {
		return last
	}
	c.pin(ref, agreed)
	return c.site.Converted(cache, agreed)
}

// startLazily mounts an image that has no SIF yet.
func (c *call) startLazily(ctx context.Context, v view) error {
	if err := c.checkMountable(); err != nil {
		return err
	}
	storeDir, err := c.storeOnDisk()
	if err != nil {
		return err
	}
	s := v.Source
	name, target := DefaultFileName(s.URI), s.URI
	if s.hasEntry() {
		name, target = filepath.Base(s.Entry.Path()), s.Entry.Path()
	}
	v.Alias, err = newAlias(s.Entry.Cache, storeDir, name, target)
	if err != nil {
		return err
	}
	c.announce("fetching")
	return c.mount(ctx, v)
}

func (c *call) viewOf(s source) view {
	v := view{Source: s, Progress: c.showsProgress(), Silent: c.isSet("silent")}
	if c.isPinnedTag || !strings.Contains(c.ImageArg(), "@") { // s.URI may have a digest nevertheless
		v.Trust = image.TrustAttached
	}
	return v
}

// startShared mounts a SIF that the nodes of a job would otherwise each read from a shared file system.
func (c *call) startShared(ctx context.Context, file string) error {
	file, err := filepath.Abs(file)
	if err := cmp.Or(err, c.checkSharing(file)); err != nil {
		return err
	}
	if !open.IsOnAllNodes(file) {
		return errors.New("the image is on the node's own disk")
	}
	version, err := versionOf(file)
	if err != nil && apptainer.IsImageFile(file) {
		return c.tellUnshared(file, errors.New("it is not a SIF with a single, unencrypted partition"), "make one with 'apptainer build', and keep overlays in separate files")
	}
	if err != nil {
		return err
	}
	useRun := "'muster run' shares it"
	if !launch.IsParallel() && !c.opener.UsesAgent() {
		useRun += " once the node has a running agent"
	}
	if err := c.checkMountable(); err != nil {
		return c.tellUnshared(file, err, useRun)
	}
	storeDir, err := c.storeOnDisk()
	if err != nil {
		return c.tellUnshared(file, err, useRun)
	}
	alias, err := newAlias(c.openCache(), storeDir, filepath.Base(file), file)
	if err != nil {
		return err
	}
	err = c.mount(ctx, view{Source: source{URI: file}, Alias: alias, FileVersion: version, StagedOnly: true, Silent: c.isSet("silent")})
	if now, _ := versionOf(file); now != version && !sitepolicy.IsRefusal(err) {
		return errors.Join(err, c.tellUnshared(file, errChangedDuringStart, "do not replace, link, touch or chmod it while jobs start"))
	}
	return err
}

var errChangedDuringStart = errors.New("it or its attributes changed during the start")

// tellUnshared warns a job that it does not share a file, and returns cause.
func (c *call) tellUnshared(file string, cause error, remedy string) error {
	if c.opener.Config.Run.Share && launch.Current().Job != "" {
		c.tellFallback(file, fmt.Sprintf("each node reads %s by itself (%v); %s", file, cause, remedy))
	}
	return cause
}

var errRefusedPath = errors.New("the site's policy has not allowed sharing the file")

// tellRefusedPath is tellUnshared for the cached SIF of an image, which may run although the policy refuses its path.
func (c *call) tellRefusedPath(file string) {
	_ = c.tellUnshared(file, errRefusedPath, "'muster run' shares the image")
}

func versionOf(sif string) (string, error) {
	p, err := apptainer.OpenPlainSIF(sif)
	if err != nil {
		return "", err
	}
	return p.Version, p.Close()
}

// checkSharing returns an error unless other nodes could gain from a mount of an image file.
func (c *call) checkSharing(file string) error {
	if !launch.IsParallel() && !c.opener.SharesFile(file) {
		return errors.New("a single node gains nothing on a local image")
	}
	return nil
}

// checkMountable returns an error unless the real program can run this command on a user's mount.
func (c *call) checkMountable() error {
	switch {
	case c.Verb == "test":
		return errors.New("test needs the image file")
	case strings.Contains(c.program, "="): // env(1) would take it for a variable
		return errors.New("the program's path contains '='")
	}
	return cmp.Or(c.checkUserMounts(), c.refuse(mountOptions...))
}

// checkUserMounts returns an error if the site's installation cannot run in the namespaces of a user's mount.
func (o options) checkUserMounts() error {
	switch {
	case o.site.Restricted != "":
		return fmt.Errorf("the site restricts images by %s", o.site.Restricted)
	case o.site.Setuid && os.Geteuid() != 0 && !o.isSet("userns"):
		return errors.New("a setuid installation cannot use a user's mount")
	}
	return nil
}

// mount executes the real program on a mount. It returns only if that is not possible.
func (c *call) mount(ctx context.Context, v view) error {
	mounted, lease, err := container.AttachView(ctx, []string{ServeCommand, encode(v)}, encode(c.waited))
	if err != nil {
		c.waited.EndSetup() // the server has recorded its attempt
		return err
	}
	c.waited = launch.Waited{}
	defer func() { _, _ = lease.Release() }()
	err = c.checkView(ctx, mounted)
	if err != nil {
		// Retry with the mount point itself. mounted.Dir may be a symbolic link in Apptainer's cache (see newAlias). If the cache was
		// cleaned during the download, the link is gone but the mount still exists.
		mounted.Dir = mounted.MountPoint
		err = c.checkView(ctx, mounted)
	}
	if err != nil {
		return err
	}
	env, assignments := jobenv.Split(c.env)
	command, err := mounted.Command(slices.Concat(assignments, []string{c.program}, c.WithImage(mounted.Dir))...)
	if err != nil {
		return err
	}
	if err := lease.KeepUntilExit(); err != nil {
		return err
	}
	explain("%s is mounted on %s", v.Source.URI, mounted.Dir)
	return runtime.Exec(command[0], command, env)
}

// checkView verifies that Apptainer can start in the mount namespace v. The check must run before muster execs Apptainer, because muster
// cannot fall back to a SIF after the exec.
func (c *call) checkView(ctx context.Context, v runtime.View) error {
	test, err := v.Command(jobenv.Program("test"), "-d", filepath.Join(v.Dir, ".singularity.d"), "-a", "-x", c.program)
	if err != nil {
		return err
	}
	env, _ := jobenv.Split(c.env)
	_, err = probe(ctx, env, test...)
	return err
}
