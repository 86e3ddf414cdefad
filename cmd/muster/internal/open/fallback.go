package open

import (
	"errors"
	"fmt"
	"log/slog"

	"github.com/muster-hpc/muster/agent/image"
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
	}
	return img.Fallback
}

// whyNotShared returns "" if the image is shared, or if sharing it would gain nothing.
func (s *start) whyNotShared() string {
	alone := fmt.Sprintf("node %s reads %s by itself, because ", s.launch.Self, s.name)
	ownFile := s.isOtherFile(s.agentErr) || s.isOtherFile(s.tasksErr)
	localOnOneNode := s.ref.IsLocal() && len(s.launch.Nodes) == 0 && !s.Config.Run.ShareFiles
	switch {
	case ownFile || localOnOneNode || errors.Is(s.tasksErr, jobswarm.ErrSlowNetwork):
	case s.tasksErr != nil:
		return alone + jobswarm.Advice(s.tasksErr)
	case s.reason == nobodyCame:
		return alone + jobswarm.Advice(jobswarm.ErrNoPeers)
	case s.reason == outOfStep:
		return alone + string(outOfStep) + "; run the commands in one container, or each in a step of its own"
	case s.agentErr != nil && s.reason != startedTogether:
		return agentFailed(s.name, s.agentErr)
	}
	return ""
}

// needsSource reports whether an image that was opened directly takes data from its registry or its file.
func (s *start) needsSource(img *image.Image) bool {
	wasOnNode := img.Fetched().OriginBytes == 0 && hasLayers(s.options.Store, img.Resolved)
	return !wasOnNode && !img.Offline && !s.IsInApptainersCache(img.Resolved)
}

func agentFailed(name string, err error) string {
	return fmt.Sprintf("%s is not shared with other nodes, because the node's agent did not provide it (%s); run 'muster doctor' on this node",
		name, errtext.Cause(err.Error()))
}

// tell prints a sentence about a fallback, unless another task of the job has printed one for this image.
func (s *start) tell(sentence string) {
	if sentence == "" {
		return
	}
	isFirst := jobswarm.ClaimNotice(s.launch, s.ref.String())
	if isFirst {
		s.notify(sentence)
	}
}

func (p Opener) notify(sentence string) {
	if p.Notices == nil {
		slog.Warn(sentence)
		return
	}
	fmt.Fprintln(p.Notices, "muster:", sentence)
}
