package open

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/credhelper"
	"github.com/muster-hpc/muster/internal/hostpath"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/internal/sitepolicy"
)

// A start is one launch's request for an image on this node.
type start struct {
	Opener
	launch  launch.Launch
	name    string // as the user wrote it
	ref     origin.Reference
	options image.Options
	known   outage.Version // of the tag, before this start

	facts
	version             hostpath.Version // of a local image
	last                origin.Image     // the version that this node has cached, if any
	stepWait, imageWait marker           // see facts
	lastAdvice          string           // the text of imageWait
	launchKey           string           // for control.Record.Launch; later starts have none, because nodes drift apart

	downloadsWithTasks bool // see jobswarm.Options.Downloads

	reason     reason
	agentErr   error
	agentWait  time.Duration // until agentErr
	askedAgain bool          // the agent
	tasksErr   error
}

// gather collects the facts, and counts the start.
func (s *start) gather() {
	ref, l, cache := s.ref, s.launch, s.options.Store
	s.sharing = s.shares(s.options)
	// Nodes share a local image only if they compute the same version for it (see groupOf). A cache directory (IsLargeFiles) may change
	// while the nodes start. Leave its version empty, so that the nodes still share the directory.
	if s.sharing && ref.File != "" && !ref.IsLargeFiles() {
		var err error
		s.version, err = hostpath.VersionOf(ref.File)
		s.sharing = err == nil // opening the file reports the error
	}
	if !s.sharing {
		return
	}
	isDirectory := s.version.IsDir() || ref.IsLargeFiles()
	s.agent, s.parallel = s.UsesAgent(), len(l.Nodes) > 0
	s.unsharedFile = ref.IsLocal() && !isDirectory && !s.SharesFile(ref.File)
	if !s.agent && !s.parallel && !isDirectory && s.SharesFile(ref.File) { // the setting says that there are agents
		s.agentErr = control.ErrNoAgent
	}
	if s.unsharedFile && isNodesOwnCopy(ref.File) {
		s.parallel = false
	}
	s.sharedCache = s.Apptainer != "" && !ref.IsLocal() && !s.StagedOnly
	if !s.parallel {
		return
	}
	s.earlierStarts = countStart(cache, l.Instance+" "+groupOf(l, ref, s.options.Platform, s.version))
	// A script may start its first container on all nodes and the rest on one, so later starts have markers of their own.
	isLater := s.earlierStarts > 0
	if !isLater {
		s.launchKey = revisionOf(l, ref, s.options.Platform, s.version)
	}
	scope := fmt.Sprintln(groupOf(launch.Launch{}, ref, s.options.Platform, s.version), isLater)
	if s.StagedOnly { // no process stays to join in the background, which would clear the marker
		scope += fmt.Sprintln(l.Job, l.Nodes)
	}
	s.stepWait, s.imageWait = newMarker(cache, "waited", l.Job, l.Step, l.Instance, isLater), newMarker(cache, "waited", scope)
	s.stepWaited, s.imageWaited = s.stepWait.isSet(), s.imageWait.isSet()
	s.lastAdvice = s.imageWait.text()
	if s.imageWaited && s.StagedOnly && jobswarm.WasMissed(l) {
		s.imageWaited = false
	}
	if !ref.IsLocal() { // every node would have to list a directory again
		s.last, _ = cachedVersion(ref, s.options)
		s.cached = hasLayers(cache, s.last) && !s.StagedOnly
	}
}

// SharesFile reports whether a job on a single node is to get an image file from the node's agent.
func (p Opener) SharesFile(path string) bool {
	if !p.Config.Run.ShareFiles || !p.Config.Run.Share || !p.Config.Index.Use || path == "" {
		return false
	}
	expectsAgent := p.hasAgent() || launch.Current().Job != ""
	return expectsAgent && IsOnAllNodes(path)
}

// IsOnAllNodes reports whether a file is on a shared file system or in the home directory.
func IsOnAllNodes(path string) bool { return IsInHome(path) || sharedfs.Contains(path) }

// isNodesOwnCopy reports whether a file is where sbcast usually puts it. Nodes whose copies differ in their times would wait for each other.
func isNodesOwnCopy(path string) bool {
	temporary := []string{"/tmp", "/var/tmp", "/dev/shm", filepath.Clean(os.TempDir()), os.Getenv("SLURM_TMPDIR")}
	dir := filepath.Dir(path)
	for dir != filepath.Dir(dir) && slices.Contains([]string{os.Getenv("USER"), os.Getenv("SLURM_JOB_ID")}, filepath.Base(dir)) {
		dir = filepath.Dir(dir)
	}
	isTemporary := slices.Contains(temporary, dir) || slices.Contains(temporary, filepath.Dir(path))
	return isTemporary && !IsOnAllNodes(path)
}

// IsInHome reports whether a path leads into the home directory. It ignores HOME=/, which is common for accounts without a home.
func IsInHome(path string) bool {
	home := account.Home()
	return home != "/" && hostpath.ContainsReal(home, path)
}

// open takes the chosen route. If that fails, it chooses again without it. leave is nil if this process has opened the image by itself.
func (s *start) open(ctx context.Context) (img *image.Image, leave func(), err error) {
	var way route
	way, s.reason = choose(s.facts)
	slog.Debug("choosing the route", "image", s.name, "reason", s.reason)
	if len(s.launch.Nodes) > 0 && s.reason != sharedByCache { // the download that it would wait for may be this step's own
		s.Follower = nil
	}
	opensItself := way == direct || way == directServing
	switch {
	case opensItself && s.StagedOnly && !s.hasEarlierReads(ctx):
		failure := errors.Join(s.agentErr, s.tasksErr)
		if s.othersHaveRoute() && !s.ref.IsLocal() {
			return nil, nil, fmt.Errorf("%w\n%s", failure, othersRoute)
		}
		if failure != nil { // the reason would only say that no route is left
			return nil, nil, failure
		}
		return nil, nil, s.reason
	case way == direct:
		if s.solo != nil {
			s.solo.wentDirect = true
		}
		s.solo.draft("")
		began := time.Now()
		img, err = s.openAlone(ctx)
		if origin.Unavailable(err) && s.HasSeeds() && s.isLike(s.agentErr, control.ErrNoAgent) && !s.askedAgain { // it may have restarted meanwhile
			s.agent, s.askedAgain = true, true
			s.launch.Lookup += time.Since(began)
			return s.open(ctx)
		}
		return img, nil, s.causeOf(err, s.agentErr)
	case way == agentAlone || way == agentWithStep:
		began, lookup := time.Now(), s.launch.Lookup
		img, leave, err = s.fromAgent(ctx, way)
		s.agent, s.agentErr, s.agentWait = false, err, time.Since(began)
		s.countAgentAttempt(err, s.agentWait, lookup)
		if err == nil && way == agentAlone {
			outage.ContactOf(s.options.Store, s.ref).NoteRoute()
		}
		// The nodes with a working agent have not waited for a later start.
		s.parallel = way == agentWithStep && !s.isOtherFile(err)
	default:
		img, leave, err = s.approvedFromTasks(ctx, way)
		s.parallel, s.tasksErr = false, err
	}
	if err == nil || ctx.Err() != nil || sitepolicy.IsRefusal(err) {
		return img, leave, err
	}
	slog.Debug("not sharing the pull", "image", s.name, "cause", err)
	s.solo.sharingFailed(err)
	return s.open(ctx)
}

// countAgentAttempt adds the time of a failed attempt through the agent to the launch's waits, unless the agent has recorded it.
// lookupBefore is the launch's Lookup when the attempt began.
func (s *start) countAgentAttempt(err error, took, lookupBefore time.Duration) {
	switch {
	case isAnswer(err):
		s.launch.EndSetup()
	case err != nil:
		s.launch.FailedAgent += took - (s.launch.Lookup - lookupBefore)
	}
}

// hasEarlierReads reports whether a step that no longer shares an image file has left data of it in the node's cache. A mount then
// still saves reads.
func (s *start) hasEarlierReads(ctx context.Context) bool {
	if s.reason != outOfStep || !s.ref.IsLocal() || s.version.IsDir() || s.ref.IsLargeFiles() {
		return false
	}
	cache := s.options.Store
	img, err := image.Resolve(ctx, image.Options{Repo: origin.OpenFile(s.ref, origin.FileOptions{}), Store: cache})
	return err == nil && slices.ContainsFunc(img.Layers, func(l origin.Descriptor) bool { return cache.Present(l.Ref()) > 0 })
}

// request returns the arguments for a swarm, which keeps its own record of how long reads wait.
func (s *start) request(ctx context.Context) (q control.StageRequest, o image.Options, err error) {
	o = s.options
	o.OnReadWait = nil
	q = control.StageRequest{Job: s.launch.Job, Image: s.ref.String(), Platform: o.Platform}
	q.Pull, q.Known, q.KnownAt = s.pullPolicy(), s.known.Digest, s.known.Confirmed
	q.TrustAttached = s.ref.Digest != "" && o.Trust == image.TrustAttached
	q.Step = launch.Environment(os.Environ()).InnerFluxJob()
	q.Secret, err = s.credentials(ctx)
	return q, o, err
}

// credentials returns the user's secret for the image's registry. Reports count a slow credential helper as part of the lookup.
func (s *start) credentials(ctx context.Context) (map[string]string, error) {
	began := time.Now()
	defer func() { s.launch.Lookup += time.Since(began).Truncate(100 * time.Millisecond) }()
	return registries.Secret(ctx, s.Config, s.ref, origin.Docker())
}

func (s *start) fromAgent(ctx context.Context, way route) (*image.Image, func(), error) {
	q, o, err := s.request(ctx)
	if err != nil {
		return nil, nil, err
	}
	q.Waited, q.CredentialHelper, q.Wanted = s.launch.Lookup, credhelper.Elapsed(), s.Wanted
	q.Setup = s.launch.BesidesLookup(time.Now())
	if way == agentWithStep {
		q.Hosts, q.Revision = s.launch.Nodes, revisionOf(s.launch, s.ref, o.Platform, s.version)
	}
	q.OwnCopy, q.OwnCopyIsShared = s.ownCopy(), s.nodesReadOneCache()
	wasCancelled := ctx.Err() != nil
	s.solo.leaveToAgent()
	img, leave, err := s.lease(ctx, q, o)
	if s.solo != nil {
		s.solo.endedAtAgent = !wasCancelled && ctx.Err() != nil
	}
	return img, leave, err
}

// nodesReadOneCache reports whether the nodes of a job or an array would each read the user's copy from a shared file system.
func (s *start) nodesReadOneCache() bool {
	jobNodes, _ := strconv.Atoi(os.Getenv("SLURM_JOB_NUM_NODES"))
	isOneOfSteps := jobNodes > 1 && launch.Environment(os.Environ()).IdleNodes() == 0 // and not the batch script
	hasOtherNodes := len(s.launch.Nodes) > 1 || isOneOfSteps || jobswarm.HasSiblings()
	if !hasOtherNodes || s.ref.IsLocal() {
		return false
	}
	last, _ := cachedVersion(s.ref, s.options)
	isShared := func(c apptainer.Cache) bool { return IsOnAllNodes(string(c)) }
	return !hasLayers(s.options.Store, last) && slices.ContainsFunc(s.caches(), isShared)
}

// isOtherFile reports whether sharing has failed because this node's file is not the one that the others have.
func (s *start) isOtherFile(err error) bool {
	differs := errors.Is(err, origin.ErrFileChanged) || s.isLike(err, origin.ErrDigest)
	return s.ref.IsLocal() && differs
}

// isLike compares errors by their exit codes, which is all that is left of their kind when they come from the agent.
func (p Opener) isLike(err, kind error) bool {
	return err != nil && p.ExitCode != nil && p.ExitCode(err) == p.ExitCode(kind)
}

// groupOf returns a name that is equal on the nodes that open the same image in the same launch.
func groupOf(l launch.Launch, ref origin.Reference, platform string, v hostpath.Version) string {
	return imageInLaunch(l, ref, platform) + v.OnAllNodes(hostpath.TasksKey)
}

// revisionOf returns the value for control.StageRequest.Revision. The value is equal on the nodes that open the same image in the same
// launch.
func revisionOf(l launch.Launch, ref origin.Reference, platform string, v hostpath.Version) string {
	return store.Key(imageInLaunch(l, ref, platform) + v.OnAllNodes(hostpath.LeaseKey))
}

func imageInLaunch(l launch.Launch, ref origin.Reference, platform string) string {
	return fmt.Sprintf("%d %q %q %q %q", os.Geteuid(), l.Job, l.Step, ref.String(), platform)
}
