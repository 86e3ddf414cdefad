package report

import (
	"fmt"
	"regexp"
	"strings"
)

// isFile reports whether an image's canonical name is a path.
func isFile(image string) bool { return strings.HasPrefix(image, "/") || strings.Contains(image, ":/") }

var shellSpecial = regexp.MustCompile(`[^\pL\w/.:@+=,-]`)

// shellWord escapes a path for a command that itself stands in quotes.
func shellWord(path string) string { return shellSpecial.ReplaceAllString(path, `\$0`) }

// fromOrigin says how much the image's origin delivered, if anything.
func fromOrigin(r *Report) string {
	if r.Bytes.Origin == 0 {
		return ""
	}
	return fmt.Sprintf(" (%.0f MB came from the %s)", float64(r.Bytes.Origin)/1e6, originOf(r.Image))
}

func originOf(image string) string {
	switch {
	case strings.Contains(image, "://"):
		return sourceWebServer
	case isFile(image):
		return sourceFileSystem
	}
	return sourceRegistry
}

func slowSourceRemedy(source string) string {
	if source == sourceRegistry {
		return "use a registry or mirror near the cluster"
	}
	return "keep the image on a faster " + source
}

// remedies say what to do about a slow node. route.aboutNode has those that depend on the scheduler.
var remedies = map[Cause]string{
	CauseParent: "ask the administrator to check the node that it waited for",
	CauseDisk:   "ask the administrator to check the disk of its cache (store.dir)",
	CauseCPU:    "request whole nodes, or ask the administrator what else ran there",
	causeAgent:  "ask the administrator whether that agent was stopped, swapped out, short of CPU time or blocked by the disk of its cache",
}
