package dirimage

import (
	"path"
	"slices"
	"strings"
)

// maxExits bounds what each node of a job has to look up.
const maxExits = 256

// A redirection says that the paths below one prefix lead to those below another, through symbolic links outside the tree.
type redirection struct{ from, to string }

// redirectionOf compares the absolute target of a link with its real path. The result is zero if they are equal.
func redirectionOf(target, real string) redirection {
	if target == real {
		return redirection{}
	}
	for path.Base(target) == path.Base(real) {
		target, real = path.Dir(target), path.Dir(real)
	}
	return redirection{target, real}
}

// exitsOf returns the first entry on each other file system, and the first behind each redirection. The root is all[0].
func exitsOf(all []found) []string {
	devices, redirections := map[uint64]bool{0: true, all[0].device: true}, map[redirection]bool{{}: true}
	var mounted, redirected []string
	for _, f := range all {
		if !devices[f.device] {
			mounted = append(mounted, f.Name)
		} else if !redirections[f.redirection] {
			redirected = append(redirected, f.Name)
		}
		devices[f.device], redirections[f.redirection] = true, true
	}
	exits := slices.Concat(mounted, redirected)
	return exits[:min(len(exits), maxExits)]
}

// absTarget makes the target of a link absolute, without resolving it.
func absTarget(link, target string) string {
	if strings.HasPrefix(target, "/") {
		return path.Clean(target)
	}
	return path.Join(path.Dir(link), target)
}
