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

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer/cmdline"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/sitepolicy"
	"github.com/muster-hpc/muster/lazyfs"
)

// Package open applies policy.command to what is mounted or converted. This file applies it to everything else that the real program gets.

// exitRefused is the real program's exit code for an image that it cannot use.
const exitRefused = 255

// approve applies the policy to the version of an image that s stands for.
func (c *call) approve(ctx context.Context, s source) error {
	if c.opener.Config.Policy.Command == "" {
		return nil
	}
	_, err := c.approvedURI(ctx, s)
	return err
}

// approvedURI returns the name of the approved version.
func (c *call) approvedURI(ctx context.Context, s source) (string, error) {
	img, err := c.imageOf(ctx, s)
	if errors.As(err, new(*origin.Error)) || origin.Unavailable(err) {
		return "", unavailableImage{cannotAsk(ctx, s.URI, err), origin.Explain(s.URI, err)}
	}
	if err != nil {
		return "", cannotAsk(ctx, s.URI, err)
	}
	version := cmp.Or(img.IndexDigest, img.Digest)
	if c.platform() != "" { // the real program might choose another of the index's images
		version = img.Digest
	}
	return pinnedURI(s.URI, img.Ref, version), c.opener.Approve(ctx, launch.Current().Job, sitepolicy.About(img, uint32(os.Geteuid())))
}

func (c *call) imageOf(ctx context.Context, s source) (origin.Image, error) {
	ref, err := origin.ParseReference(s.URI)
	if err != nil {
		return origin.Image{}, err
	}
	if s.hasEntry() {
		record, err := s.Entry.Record()
		record.Image.Ref = ref // the entry may have been filled from another repository
		if err == nil || s.Digest == "" {
			return record.Image, err
		}
	}
	opener := s.withCache(c.opener)
	img, err := opener.Resolve(ctx, s.URI, c.platform())
	if err == nil && s.Digest != "" && !s.matches(img) {
		return opener.Resolve(ctx, pinnedURI(s.URI, ref, s.Digest), c.platform())
	}
	return img, err
}

// approveUnchanged applies the policy to a command that is left to the real program. It returns the arguments, in which the
// image has the approved digest.
func (c *call) approveUnchanged(ctx context.Context, args []string) ([]string, error) {
	command, parseErr := cmdline.Parse(args)
	if errors.Is(parseErr, cmdline.ErrNoImage) || command.Verb == "inspect" {
		return args, nil
	}
	mayUseImage := cmdline.MayStart(args) || slices.ContainsFunc(args, isRemote)
	err := c.loadConfig()
	switch {
	case err != nil && config.MayHavePolicy():
		return nil, cannotAsk(ctx, "the image", err)
	case c.opener.Config.Policy.Command == "":
		return args, nil
	case parseErr != nil && mayUseImage:
		return nil, cannotAsk(ctx, "the image", parseErr)
	case parseErr != nil:
		return args, nil
	}
	name := sourceName(command)
	if isRemote(name) {
		c.Command = command
		if file := c.value("authfile"); file != "" {
			_ = os.Setenv("REGISTRY_AUTH_FILE", file)
		}
		if err := cmp.Or(c.applyRegistryOptions(), c.loadConfig()); err != nil {
			return nil, cannotAsk(ctx, name, err)
		}
		uri, err := c.approvedURI(ctx, source{URI: name})
		args = command.WithImage(uri)
		if command.Verb == "pull" && command.Output == "" { // otherwise the digest would name the file
			file := DefaultFileName(name)
			if c.isSet("oci") {
				file = strings.TrimSuffix(file, ".sif") + ".oci.sif"
			}
			args = slices.Insert(args, command.Image, file)
		}
		return args, err
	}
	if strings.HasPrefix(name, "instance://") && command.Starts() {
		return args, nil
	}
	return args, c.approveOther(ctx, name)
}

// approveOther applies the policy to an image that is not in a registry. The real programs, and their commands, know different
// transports, so a name that is both a URL and a file needs both approvals.
func (c *call) approveOther(ctx context.Context, name string) error {
	if !hasTransport(name) {
		return c.approveFile(ctx, name, name)
	}
	var err error
	if path := withoutTransport(name); path != name {
		err = c.approveFile(ctx, name, path)
	} else {
		err = c.approveName(ctx, name)
	}
	if err != nil || !mayBeFile(name) {
		return err
	}
	return c.approveFile(ctx, name, name)
}

func (c *call) approveName(ctx context.Context, name string) error {
	return c.opener.Approve(ctx, launch.Current().Job, sitepolicy.Question{Name: name, UID: uint32(os.Geteuid())})
}

// approveFile applies the policy to a path that an image's name may refer to.
func (c *call) approveFile(ctx context.Context, name, path string) error {
	isPath := path == name
	switch {
	case isAmbiguous(path):
		return cannotAsk(ctx, name, errors.New(`".." follows a symbolic link, so name it without ".."`))
	case isPath && isMountedImage(path):
		return nil
	}
	if s, isCached := c.sourceOfSIF(path); isCached && isPath {
		return c.approve(ctx, s)
	}
	_, statErr := os.Stat(path)
	mayHaveUnknownTransport := strings.Contains(path, ":") && !mayBeFile(path)
	if !mayHaveUnknownTransport {
		path, _ = hostpath.Abs(path) // empty without a working directory
	}
	err := c.approveName(ctx, path)
	if err != nil && statErr != nil {
		return unavailableImage{err, statErr}
	}
	return err
}

// mayBeFile reports whether a path exists, as written or with ".." removed lexically.
func mayBeFile(path string) bool {
	_, asWritten := os.Lstat(path)
	_, lexical := os.Lstat(filepath.Clean(path))
	return asWritten == nil || lexical == nil
}

// isAmbiguous reports whether a path leads to another file if ".." is removed lexically, as the real program does for most images.
func isAmbiguous(path string) bool {
	resolved, _ := hostpath.Abs(path)
	lexical, _ := filepath.Abs(path)
	_, err := os.Lstat(lexical)
	return resolved != lexical && err == nil
}

// sourceName returns a command's image. Only build accepts a registry's image without the slashes after its transport.
func sourceName(c cmdline.Command) string {
	transport, rest, _ := strings.Cut(c.ImageArg(), ":")
	if uri := transport + "://" + strings.TrimPrefix(rest, "//"); c.Verb == "build" && rest != "" && isRemote(uri) {
		return uri
	}
	return c.ImageArg()
}

// withoutTransport returns the path in the name of an archive or an OCI layout, as other routes pass it to the policy. It returns
// other names unchanged.
func withoutTransport(name string) string {
	transport, rest, _ := strings.Cut(name, ":")
	switch transport {
	case "oci-sif":
		return rest
	case "docker-archive", "oci-archive", "oci":
		path, _, _ := strings.Cut(strings.TrimPrefix(rest, "//"), ":") // a tag may follow
		return path
	}
	return name
}

// An unavailableImage is as final as the refusal that it wraps, but the user is told what is wrong with the image.
type unavailableImage struct {
	error
	cause error
}

// isMountedImage reports whether a path, such as MUSTER_ROOTFS, is the root of an image that the agent has approved and mounted.
func isMountedImage(path string) bool {
	mount, err := lazyfs.Mounted(hostpath.Real(path))
	return err == nil && mount.User == 0
}

// sourceOfSIF returns the image that the wrapper has converted to a file in Apptainer's cache. APPTAINER_CONTAINER leads to such a file.
func (c *call) sourceOfSIF(path string) (source, bool) {
	file := hostpath.Real(path)
	s, _, err := c.recordedSource(apptainer.EntryAt(file))
	return s, err == nil && slices.ContainsFunc(apptainer.FindCaches(), func(cache apptainer.Cache) bool {
		return hostpath.Real(string(cache)) == filepath.Dir(filepath.Dir(file))
	})
}

func cannotAsk(ctx context.Context, name string, cause error) error {
	return sitepolicy.Question{Name: name}.Verdict(ctx, fmt.Sprint("it cannot be asked: ", cause))
}

func refuse(err error) (exitCode int) {
	if image, ok := errors.AsType[unavailableImage](err); ok {
		err = image.cause
	}
	open.PrintTo(os.Stderr)(err.Error())
	return exitRefused
}
