package open

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/hostpath"
)

var (
	errAlone      = errors.New("no agent and no other node")
	errSharingOff = errors.New("sharing is off")
)

// staged opens an image through the node's agent. Without a usable agent, it shares the download with the launch's other nodes, which also
// call staged.
//
// The nodes wait for each other only the first few times that they open an image (see maxSharedStarts). Otherwise, tasks that start
// containers in a loop would wait for the slowest task in every iteration.
func (p Opener) staged(ctx context.Context, l launch.Launch, ref origin.Reference, o image.Options) (_ *image.Image, leave func(), err error) {
	o.OnReadWait = nil // A shared download keeps its own record of how long reads wait.
	var version hostpath.Version
	// Nodes share a local image only if they compute the same version for it (see groupOf). A cache directory (IsLargeFiles) may change
	// while the nodes start. Leave its version empty, so that the nodes still share the directory.
	if ref.File != "" && !ref.IsLargeFiles() {
		version, err = hostpath.VersionOf(ref.File)
		if err != nil {
			return nil, nil, err
		}
	}
	// Bypass the agent if the user has disabled indexes, because the agent would still use indexes that are attached to the image.
	useAgent := p.hasAgent() && p.Config.Index.Use
	starts := startCounter{o.Store, fmt.Sprintln(l.Job, l.Step, l.Instance), groupOf(l, ref, o.Platform, version)}
	isMultiNode := len(l.Nodes) > 0
	var earlier int
	if isMultiNode {
		earlier = starts.add()
	}
	switch {
	case earlier == 0:
	// This launch has opened the image before. Do not wait for the other nodes again if the limit is reached or waiting gains nothing.
	// Agents and the Apptainer wrapper (p.Apptainer, p.StagedOnly) share downloads without waiting, and a local image needs no download.
	case earlier == maxSharedStarts || useAgent || p.Apptainer != "" || p.StagedOnly || ref.IsLocal():
		l.Nodes = nil
	default:
		l.Step = fmt.Sprint(l.Step, " start ", earlier+1)
		defer starts.stopIfSlow(time.Now())
	}
	// An agent gains a single node nothing on an image file, but it may have a directory, and keeps one copy for all users.
	if len(l.Nodes) == 0 && (!useAgent || ref.IsLocal() && !version.IsDir() && !ref.IsLargeFiles()) {
		return nil, nil, errAlone
	}
	q := control.StageRequest{Job: l.Job, Image: ref.String(), Platform: o.Platform}
	q.Secret, err = registries.Secret(ctx, p.Config, ref, origin.Docker())
	if err != nil {
		return nil, nil, err
	}
	// A single-node step skips the agent if the image is already in the user's caches. A multi-node step uses the agent even then, because
	// downloading the image once more is cheaper than having every node read it from the home directory.
	if useAgent && !isMultiNode {
		return p.leaseUnlessCached(ctx, ref, q, o)
	}
	if useAgent {
		leased := q
		leased.Hosts, leased.Revision = l.Nodes, revisionOf(l, ref, o.Platform, version)
		img, leave, err := p.lease(ctx, leased, o)
		if err == nil || len(l.Nodes) == 0 || ref.IsLocal() && p.isOtherFile(err) {
			return img, leave, err
		}
		slog.Debug("not using the node's agent", "image", q.Image, "cause", err)
	}
	member, err := p.memberOptions(o)
	if err != nil {
		return nil, nil, err
	}
	j := jobswarm.Options{Launch: l, Group: groupOf(l, ref, o.Platform, version), Networks: p.Config.Network.Data, Member: member}
	last := lastJoinOf(o.Store, groupOf(launch.Launch{}, ref, o.Platform, version), earlier > 0)
	return p.withTasks(ctx, j, ref, last, q, o)
}

// isOtherFile reports whether a lease has failed because this node's file is not the one that the others have.
func (p Opener) isOtherFile(err error) bool {
	return errors.Is(err, origin.ErrFileChanged) || p.ExitCode != nil && p.ExitCode(err) == p.ExitCode(origin.ErrDigest)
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

// firstUse reports whether the cache has no record of key yet, and adds one.
func firstUse(cache *store.Store, key string) bool {
	key = store.Key("job swarm " + key)
	if cache.Has(store.KindRef, key) {
		return false
	}
	_ = cache.PutBytes(store.KindRef, key, []byte("joined")) // without it, the next use waits again
	return true
}
