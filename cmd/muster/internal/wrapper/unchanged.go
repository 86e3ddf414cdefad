package wrapper

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
	"github.com/muster-hpc/muster/internal/errtext"
)

// downloaded are the transports whose images the real program downloads.
var downloaded = []string{"docker", "http", "https", "ipfs", "library", "oras", "shub"}

// tellUnchanged warns a step of several nodes, or an array, that the real program downloads the image for each task.
func (c *call) tellUnchanged(cause error) {
	if len(c.Args) == 0 { // the command has no image, or is not understood
		return
	}
	image := c.ImageArg()
	if errors.Is(cause, errRefusedPath) {
		c.tellRefusedPath(image)
		return
	}
	scheme, _, isURI := strings.Cut(image, "://")
	isDownload := isURI && slices.Contains(downloaded, scheme)
	hasOtherTasks := launch.IsParallel() || jobswarm.HasSiblings()
	if !isDownload || !hasOtherTasks || failsRealProgram(cause) {
		return
	}
	configErr := c.loadConfig()
	if configErr == nil && c.opener.Config.Run.Share {
		c.tellFallback(image, fmt.Sprintf("each task may download %s, because muster leaves this command to the real program (%s); "+
			"pull a SIF once, and use that file instead", image, errtext.Cause(cause.Error())))
	}
}

// failsRealProgram reports whether the real program will probably download nothing, and report the same error.
func failsRealProgram(cause error) bool {
	is := func(final error) bool { return errors.Is(cause, final) }
	return origin.Unavailable(cause) || slices.ContainsFunc([]error{errOutputExists, origin.ErrNotFound, origin.ErrUnauthorized, origin.ErrUsage}, is)
}
