package runtime

import (
	"path"
	"slices"
	"strings"
)

// A Spec describes a container completely. It is a plain value: making one needs neither privileges nor the image's
// files. Session.RunSpec runs a command in it, and Hold keeps its root for a scheduler's tasks.
type Spec struct {
	Root    HoldOptions // Tree and Layer are for Hold only
	JobDirs JobDirs     `json:",omitzero"`
	Command Command     // for a job step, only Env and Dir; an empty Dir is then the job's own
	Startup *Startup    `json:",omitempty"`
	Tasks   TaskSetup   `json:",omitzero"`
}

// JobDirs are the user's directories that a container shares with the host. Any of them may be empty or missing.
type JobDirs struct {
	Home, Tmp string `json:",omitempty"`
	Workdir   string `json:",omitempty"` // without symbolic links
	PWD       string `json:",omitempty"` // used if it is another path to Workdir
}

// A TaskSetup is what a scheduler's plug-in does for each task, besides setting Command.Env.
type TaskSetup struct {
	Unset []string `json:",omitempty"` // variables to remove from the job's environment
	Copy  []string `json:",omitempty"` // NAME=FROM sets a variable to the task's value of another
	Uses  []string `json:",omitempty"` // sources and targets of the user's mounts, where the host's view differs
}

// ResolveRoot returns Root with the job's directories added. It accesses them, so it must run as the job's user.
func (s Spec) ResolveRoot() HoldOptions {
	root := s.Root
	root.Optional = slices.Clone(root.Optional)
	root.ShowJobDirs(s.JobDirs.Tmp)
	root.ShowWorkdir(s.JobDirs.Workdir, s.JobDirs.PWD)
	root.ShowJobDirs(s.JobDirs.Home)
	return root
}

// OrderBinds returns binds in the order in which to mount them. As in Docker, a mount never hides one below it, and a
// later one replaces an earlier one with the same target. An optional one only covers it, since it may be skipped.
func OrderBinds(binds []Bind) (ordered []Bind) {
	for _, b := range binds {
		if !b.Optional {
			ordered = slices.DeleteFunc(ordered, func(old Bind) bool { return old.Target == b.Target })
		}
		ordered = append(ordered, b)
	}
	depth := func(b Bind) int { return strings.Count(path.Clean(b.Target), "/") }
	slices.SortStableFunc(ordered, func(a, b Bind) int { return depth(a) - depth(b) })
	return ordered
}

// LookupEnv returns the last value of a variable in a list of NAME=VALUE.
func LookupEnv(env []string, name string) (value string, ok bool) {
	for _, kv := range slices.Backward(env) {
		if value, ok := strings.CutPrefix(kv, name+"="); ok {
			return value, true
		}
	}
	return "", false
}

// Getenv is like LookupEnv, but returns "" for a variable that is not set.
func Getenv(env []string, name string) string {
	value, _ := LookupEnv(env, name)
	return value
}
