package step

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/shareddirs"
	"github.com/muster-hpc/muster/internal/errtext"
)

// sharedDirs reads the directories that the step's environment names, and passes them on with absolute paths.
func (r *Hooks) sharedDirs(s *step) shareddirs.List {
	value := s.Getenv(shareddirs.Variable)
	if value == "" {
		return shareddirs.List{}
	}
	l := shareddirs.Parse([]string{value}, s.Dir, s.Getenv("HOME"))
	s.Env = append(s.Env, shareddirs.Variable+"="+l.String())
	s.Env = append(s.Env, l.Env(s.Environ)...)
	l.Dirs = slices.DeleteFunc(l.Dirs, func(d shareddirs.Dir) bool {
		private := s.privateDir(d.Real)
		if private != "" { // the agent would read the node's directory of that name
			l.Warnings = append(l.Warnings, shareddirs.Fallback(fmt.Errorf("%s is private to this job", private), d.Path))
		}
		return private != ""
	})
	for i, d := range l.Dirs {
		if s.privateDir(d.Path) != "" { // a link there, which the container gets with that directory
			l.Dirs[i].Path = d.Real
		}
	}
	for _, warning := range l.Warnings {
		if s.Speaks() {
			r.plugin.say("%s", warning)
		}
	}
	return l
}

// A cover is the agent's mount of a shared directory. The job step sees this mount in place of the original files.
type cover struct {
	dir  shareddirs.Dir
	tree string
}

func withCovers(root runtime.HoldOptions, covers []cover) runtime.HoldOptions {
	for _, c := range covers {
		b := runtime.Bind{Source: c.tree, Target: c.dir.Real}
		if c.dir.Cache {
			root.FileCovers = append(root.FileCovers, b)
		} else {
			root.Covers = append(root.Covers, b)
		}
	}
	return root
}

// stageShared has the agent mount shared directories, and returns the mounts that are to cover them. It warns about the
// others. It takes at most half of the step's remaining time, so that the step can still start on the originals.
func (r *Hooks) stageShared(ctx context.Context, s *step, dirs []shareddirs.Dir) (covers []cover) {
	limit := min(shareddirs.Timeout, (r.patience(s.Job)-r.Age())/2).Truncate(time.Second)
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("not mounted within %v", limit))
	defer cancel()
	for _, dir := range dirs {
		tree, err := r.mountedShared(ctx, s, dir)
		if s.isCancelled(ctx) {
			return nil
		}
		if err != nil {
			r.plugin.say("on node %s, %s", s.Here, shareddirs.Fallback(cmp.Or(context.Cause(ctx), err), dir.Real))
			continue
		}
		covers = append(covers, cover{dir, tree})
	}
	return covers
}

// mountedShared is mountedImage for a shared directory, which each step lists again.
func (r *Hooks) mountedShared(ctx context.Context, s *step, dir shareddirs.Dir) (tree string, err error) {
	j := s.Job
	j.Image, err = dir.Image()
	if err != nil {
		return "", err
	}
	j.Revision = s.revision(j.Image)
	optional := *s
	optional.IsScript = false // a failure must not requeue the job
	optional.forShared = true
	tree, err = r.stageAsUser(ctx, &optional, j)
	s.staged, s.over = true, s.over || optional.over
	// Staging goes on after a timeout.
	s.listed = s.listed || j.Revision == s.listingRevision() && (err == nil || ctx.Err() != nil)
	if err != nil {
		// Keep only the cause from the error message. The rest tells the user how to fix a failed step, but this step continues.
		cause, _ := errtext.Split(err.Error())
		return "", errors.New(cause)
	}
	return tree, checkMounted(tree, s.Here)
}

// holdCovered is runtime.Hold with covers or, if that fails, without.
func (r *Hooks) holdCovered(ctx context.Context, root runtime.HoldOptions, covers []cover) (*runtime.Holding, error) {
	if len(covers) == 0 {
		return runtime.Hold(ctx, root)
	}
	deadline, _ := ctx.Deadline()
	// Mounting over a shared directory may hang. Allow only half of the remaining time, so that there is time to retry without the mounts.
	covering, cancel := context.WithTimeout(ctx, time.Until(deadline)/2)
	defer cancel()
	h, coverErr := runtime.Hold(covering, withCovers(root, covers))
	if coverErr == nil {
		return h, nil
	}
	h, err := runtime.Hold(ctx, root)
	if err == nil {
		r.plugin.say("%s", uncovered(coverErr, covers))
	}
	return h, err
}

// uncovered is the warning that covers could not be mounted.
func uncovered(cause error, covers []cover) string {
	var dirs []string
	for _, c := range covers {
		dirs = append(dirs, c.dir.Real)
	}
	return shareddirs.Fallback(cause, dirs...)
}
