package open

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strconv"
	"strings"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/internal/sharedfs"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/lifecycle"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/errtext"
)

// fallback returns a sentence with the cause and the remedy if the start has cost more time or copies than it had to, and otherwise "".
// img is nil if the caller reads the image by other means.
func (s *start) fallback(img *image.Image) string {
	sentence := s.whyNotShared()
	waited := errors.Is(s.tasksErr, jobswarm.ErrNoPeers)
	switch {
	case img == nil || waited:
		return sentence
	case sentence != "" && s.needsSource(img):
		return sentence
	case s.onlyAgentLacksRoute(img) && s.agentWait >= 2*SlowStart:
		return fmt.Sprintf("%s has waited %.0f s for agents that cannot reach its registry; unless that is down, run 'muster doctor' on this node", s.name, s.agentWait.Seconds())
	case s.agentErr != nil && s.IsInApptainersCache(img.Resolved): // no index would have saved a download
		return ""
	case img.Fallback == "" && s.reason == oneNode:
		return s.repeatedOnNodes(img)
	case img.Fallback == "" && s.downloadsWithTasks:
		sentence = s.repeatedOnNodes(img)
		if sentence != "" { // the swarm's records lack it
			RecordFallback(s.name, sentence)
		}
		return sentence
	}
	return img.Fallback
}

// repeatedOnNodes returns a sentence for the second launch that downloads an image for a job or an array, on other nodes without
// agents. Otherwise it returns "".
func (s *start) repeatedOnNodes(img *image.Image) string {
	if !s.mayRunOnOtherNodes() || s.ref.IsLocal() || s.nodesShareLayers() || !s.needsSource(img) {
		return ""
	}
	array := jobswarm.ArrayJob(os.Getenv)
	subject := fmt.Sprintln("array", cmp.Or(array, s.launch.Job), img.Resolved.Digest)
	isFirstOnNode := countStart(s.options.Store, subject) == 0
	if !isFirstOnNode || !s.launch.IsFirstNode() {
		return ""
	}
	var whole string
	var isToTell bool
	if array != "" {
		whole, isToTell = "array", jobswarm.ClaimRepeatInArray(subject)
	} else {
		whole, isToTell = "job", jobswarm.ClaimRepeat(s.launch, subject)
	}
	if !isToTell {
		return ""
	}
	who := "each node of the " + whole
	if len(s.launch.Nodes) > 0 {
		who = "each step on other nodes of the " + whole
	}
	return who + " downloads " + s.name + " or the parts that it reads, because they have no agents or shared cache; " +
		"to avoid that, pull it once, and start the SIF"
}

// mayRunOnOtherNodes reports whether the job or array may have tasks outside this launch's nodes.
func (s *start) mayRunOnOtherNodes() bool {
	nodes, _ := strconv.Atoi(os.Getenv("SLURM_JOB_NUM_NODES"))
	return nodes > max(1, len(s.launch.Nodes)) || jobswarm.InArray() || launch.Environment(os.Environ()).InnerFluxJob() != ""
}

// nodesShareLayers reports whether the layers go to a cache of Apptainer's that other nodes can read.
func (s *start) nodesShareLayers() bool {
	dir := config.NearestExisting(string(s.Apptainer))
	return s.Apptainer != "" && sharedfs.Contains(dir) && unix.Access(dir, unix.W_OK) == nil
}

// onlyAgentLacksRoute reports whether the agent has failed to reach the registry, and this node has no outage to warn of.
func (s *start) onlyAgentLacksRoute(img *image.Image) bool {
	return s.isLike(s.agentErr, origin.ErrUnreachable) && !img.Offline && s.ref.Digest == "" && !s.ref.IsLocal()
}

// whyNotShared returns "" if the image is shared, or if sharing it would gain nothing.
func (s *start) whyNotShared() string {
	alone := fmt.Sprintf("node %s reads %s by itself, because ", s.launch.Self, s.name)
	ownFile := s.isOtherFile(s.agentErr) || s.isOtherFile(s.tasksErr)
	metNobody := s.reason == nobodyCame || errors.Is(s.tasksErr, jobswarm.ErrNoPeers)
	localOnOneNode := s.ref.IsLocal() && len(s.launch.Nodes) == 0 && !s.Config.Run.ShareFiles
	isSingleNodeJob := s.reason == oneNode && s.launch.Job != "" && s.agentErr == nil && s.Config.Index.Use
	switch {
	case ownFile || localOnOneNode || errors.Is(s.tasksErr, jobswarm.ErrSlowNetwork):
	case s.options.RequireLazy && s.Config.Run.Share && len(s.launch.Nodes) > 0:
		return alone + "--require-lazy turns sharing off; omit it, since the index is used anyway"
	case s.reason == outOfStep, metNobody && s.earlierStarts > 0:
		return alone + string(outOfStep) + "; run the commands in one container, or set MUSTER_RUN_SHARE=false for those of a single node"
	case metNobody && s.agentErr != nil: // the other nodes have probably used their agents
		return agentFailed(s.name, s.agentErr)
	case metNobody && s.agentIsStopped():
		return agentFailed(s.name, errAgentStopped) +
			"; if the other nodes have no running agent either, this one did not meet them, so start the container on all nodes together"
	case isSingleNodeJob && s.agentIsStopped():
		return agentFailed(s.name, errAgentStopped)
	case s.reason == nobodyCame:
		return alone + cmp.Or(s.lastAdvice, jobswarm.Advice(jobswarm.ErrNoPeers))
	case s.tasksErr != nil:
		return alone + jobswarm.Advice(s.tasksErr)
	case s.agentErr != nil && s.reason != startedTogether:
		return agentFailed(s.name, s.agentErr)
	}
	return ""
}

// needsSource reports whether an image that was opened directly takes data from its registry or its file.
func (s *start) needsSource(img *image.Image) bool {
	hasFetched := img.Fetched().OriginBytes > 0 || s.downloadsWithTasks // the node's member counts what it has fetched
	wasOnNode := !hasFetched && hasLayers(s.options.Store, img.Resolved)
	return !wasOnNode && !img.Offline && !s.IsInApptainersCache(img.Resolved)
}

// repeatedPull returns a sentence if another task of a step or an array without agents has downloaded the same image for a file, and otherwise "".
func (s *start) repeatedPull(img *image.Image) string {
	hasOtherTasks := len(s.launch.Nodes) > 0 || s.mayRunOnOtherNodes()
	couldShare := s.Config.Run.Share && hasOtherTasks && !s.ref.IsLocal()
	if !couldShare || !s.Pulls || s.hasAgent() || !s.needsSource(img) {
		return ""
	}
	if s.agentIsStopped() { // the others have probably used theirs
		return agentFailed(s.name, errAgentStopped)
	}
	if len(s.launch.Nodes) == 0 {
		return s.repeatedOnNodes(img)
	}
	isFirst := jobswarm.ClaimFirst(s.launch, fmt.Sprintln("pull", s.launch.Step, img.Resolved.Digest))
	if isFirst {
		return ""
	}
	return "each task that pulls " + s.name + " downloads it, because the nodes have no agents; pull it once, to a shared file system"
}

var errAgentStopped = errors.New("it is not running")

func agentFailed(name string, err error) string {
	if errors.Is(err, store.ErrNoSpace) {
		return name + " is not shared with other nodes, because your cache is too small for it; set MUSTER_STORE_DIR to a larger disk"
	}
	node, _ := os.Hostname() // a step's output does not show it
	return fmt.Sprintf("%s is not shared with other nodes, because the node's agent did not provide it (%s); run 'muster doctor' on node %s",
		name, errtext.Cause(err.Error()), node)
}

// watchDownloads returns a value for Opener.onDownload. It adds a sentence to the job's report once a lease has taken a tenth of its
// image from the registry or the file, and not from the agent.
func watchDownloads(img origin.Image) func(bytes int64) {
	var total atomic.Int64
	record := func() {
		name := img.Ref.String()
		isFirst := jobswarm.ClaimNotice(launch.Current(), "agent lost for "+name)
		if isFirst {
			RecordFallback(name, agentFailed(name, errors.New("it failed or restarted after the start")))
		}
	}
	limit := max(img.Size()/10, image.WholeBelow)
	return func(bytes int64) {
		after := total.Add(bytes)
		if after > limit && after-bytes <= limit {
			lifecycle.WaitBriefly(record)
		}
	}
}

// tell prints a sentence about a fallback, unless another task of the job has printed one for this image.
func (s *start) tell(sentence string) {
	if sentence == "" {
		return
	}
	if !strings.Contains(sentence, s.name) {
		sentence = "image " + s.name + ": " + sentence
	}
	subject := subjectOf(s.ref)
	if s.launch.Job != "" { // the claim below is not recorded if the home directory is read-only
		earlier := countStart(s.options.Store, fmt.Sprintln("fallback", s.launch.Job, os.Getenv("SLURM_RESTART_COUNT"), subject))
		if earlier > 0 { // it must leave the claim to the node's first task, which would otherwise lose it and stay silent too
			return
		}
	}
	isFirst := jobswarm.ClaimFallback(s.launch, subject)
	switch {
	case !isFirst:
	case s.Notify != nil:
		s.Notify(sentence)
	default:
		slog.Warn(sentence)
	}
}

// subjectOf names an image for jobswarm.ClaimFallback. It omits the digest, by which followStep opens the same image again.
func subjectOf(ref origin.Reference) string { return ref.WithDigest("").String() }

// ClaimFallback reports whether the job has not yet been told about a fallback for an image. The caller then prints its sentence.
func ClaimFallback(l launch.Launch, name string) bool {
	subject := name
	if ref, err := parse(name); err == nil {
		subject = subjectOf(ref)
	}
	return jobswarm.ClaimFallback(l, subject)
}

// PrintTo returns a value for Opener.Notify.
func PrintTo(w io.Writer) func(string) {
	return func(sentence string) { fmt.Fprintf(w, "muster: %s\n", render.Sanitize([]byte(sentence))) }
}

// A fallbackError ends a start whose caller goes on without muster.
type fallbackError struct {
	error
	sentence string // see start.fallback
}

func (e fallbackError) Unwrap() error { return e.error }
