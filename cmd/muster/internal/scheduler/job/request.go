// Package job is what the hooks share about a job: its request, its record on a node, its user's credentials, and the
// staging and release of its images.
package job

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/dialect"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

// A Request is what a job or one of its steps asks for.
type Request struct {
	jobhooks.Job   // Image, Ready, Pull and Hosts are the step's own
	Options        jobopts.Options
	Dir            string   // working directory on the host
	Environ        []string // the job's environment
	HostPaths      []string // what the scheduler needs in the container; missing paths are skipped
	Shared         shareddirs.List
	Tasks          dialect.Tasks
	InheritedImage bool // the image is the job's; the step named none
	RereadMounts   bool // use the files and directories of Options.Mounts as they are now
	InheritedSave  bool // the step inherited its save path from the job
	InheritedName  bool // the step inherited its container name from the job
	// OwnMounts counts the entries at the end of Options.Mounts that the step itself requested. Relative paths in the earlier entries are
	// resolved against JobDir, if JobDir is set.
	OwnMounts int
	JobDir    string
}

// EnsureHome supplies HOME to a job that exports none.
func (s *Request) EnsureHome(ctx context.Context) {
	if s.Getenv("HOME") != "" {
		return
	}
	if who, ok := account.Of(ctx, s.UID); ok {
		s.Environ = append(s.Environ, "HOME="+who.Home)
	}
}

// expandHome resolves the ~/ of an image file, which shells leave alone in --image=~/app.sif. The hook's own home
// directory is not the user's.
func (s *Request) expandHome(image string) string {
	archive, path, ok := strings.Cut(image, "~/")
	if !ok || archive != "" && !strings.HasSuffix(archive, "-archive:") {
		return image
	}
	s.EnsureHome(context.Background())
	return archive + cmp.Or(s.Getenv("HOME"), "./~") + "/" + path // the controller may not know the user
}

// ConfigureFlux applies the inherited settings and then the jobspec's, and returns both. Errors match ErrNoImage or
// ErrImage.
func (s *Request) ConfigureFlux(spec *flux.Spec, inherited []jobopts.Setting) ([]jobopts.Setting, error) {
	options, err := spec.Options()
	if err != nil {
		return nil, err
	}
	var own []jobopts.Setting
	for _, key := range slices.Sorted(maps.Keys(options)) {
		own = append(own, jobopts.Setting{Name: "muster." + key, Value: options[key]})
	}
	settings := jobopts.Inherit(inherited, own)
	s.InheritedSave, s.InheritedName = jobopts.Inherits(inherited, own, "save"), jobopts.Inherits(inherited, own, "name")
	s.InheritedImage, s.RereadMounts = !jobopts.Has(own, "image"), jobopts.Has(own, "mount")
	switch {
	case len(settings) == 0:
		err = jobhooks.ErrNoImage
	case jobopts.Has(own, "readonly") && jobopts.Has(own, "writable"): // a jobspec does not say which came last
		err = errors.New("muster.readonly and muster.writable exclude each other")
	default:
		err = s.Configure(settings)
	}
	if err != nil && !errors.Is(err, jobhooks.ErrNoImage) {
		err = invalidRequest{err}
	}
	return settings, err
}

// MayInheritImage reports whether a Flux job may inherit its image from the batch job that submitted it. Only the job's shells can
// then validate its options, because only their environment contains the batch job's options.
func MayInheritImage(spec *flux.Spec) bool {
	options, err := spec.Options()
	return err == nil && spec.Instance() && options["image"] == ""
}

// invalidRequest makes an error in a job's options count as an invalid image, which holds the job.
type invalidRequest struct{ error }

// Invalid marks an error as one in a job's options.
func Invalid(err error) error { return invalidRequest{err} }

func (invalidRequest) Is(target error) bool { return target == jobhooks.ErrImage }

// ParsesAsReference is the parser that jobhooks.CheckImage takes.
func ParsesAsReference(s string) error {
	_, err := origin.ParseReference(strings.Replace(s, "~/", "/", 1)) // a prolog has no home directory; see expandHome
	return err
}

// Configure sets the step's options and image. Dir must be set.
func (s *Request) Configure(settings []jobopts.Setting) (err error) {
	if s.Options, err = jobopts.Parse(settings, s.Dir); err != nil {
		return err
	}
	for i, m := range s.Options.Mounts {
		dir := s.Dir
		if i < len(s.Options.Mounts)-s.OwnMounts && s.JobDir != "" {
			dir = s.JobDir
		}
		if s.Options.Mounts[i].Image, err = ResolveImage(s.expandHome(m.Image), dir); err != nil {
			return err
		}
	}
	s.Image, s.Ready, s.Pull = s.Options.Image, s.Options.Ready, s.Options.Pull
	switch {
	case s.Image == "none":
		return jobhooks.ErrNoImage
	case s.Image != "":
		s.Image, err = ResolveImage(s.expandHome(s.Image), s.Dir)
	case s.Options.Name == "":
		err = errors.New("container options need an image, or the name of an existing container")
	}
	return err
}

// Getenv returns a variable of the job's environment.
func (s *Request) Getenv(name string) string {
	return runtime.Getenv(s.Environ, name)
}

// ResolveImage validates what a user asked for, and makes the path of an image file absolute.
func ResolveImage(image, dir string) (string, error) {
	err := jobhooks.CheckImageOrFile(image, func(s string) error {
		ref, err := origin.ParseReferenceIn(s, dir)
		if err == nil && (ref.File != "" || strings.Contains(s, "#")) {
			image = ref.String()
		}
		return err
	})
	return image, err
}

// IsImageFile reports whether an image is a file or a directory.
func IsImageFile(image string) bool {
	ref, err := origin.ParseReferenceIn(image, "/")
	return err == nil && ref.File != ""
}
