package hooks

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/runtime"
)

// stepRoot is what every step's root is made of: the tree, what programs expect of the host, and entry's binds.
func (r *Runner) stepRoot(tree string, entry []runtime.Bind) (runtime.HoldOptions, error) {
	o := runtime.HoldOptions{Tree: tree, WritableSize: r.WritableSize, Optional: []string{"/tmp", "/var/tmp"}}
	for _, b := range entry {
		same := b.Source == b.Target && !b.ReadOnly
		switch {
		case same && b.Optional:
			o.Optional = append(o.Optional, b.Source) // not again when it comes with what it is beneath
		case same && strings.HasPrefix(b.Source, "/dev/"): // which is the host's
			if _, err := os.Stat(b.Source); err != nil {
				return o, err
			}
		default:
			o.Binds = append(o.Binds, b)
		}
	}
	return o, nil
}

// stepEnv is what the image says of its programs' environment, over what the job has. PATH is never the host's: programs are the image's.
func stepEnv(tree string) []string {
	b, err := os.ReadFile(filepath.Join(filepath.Dir(tree), agent.ConfigName))
	var c struct {
		Config struct{ Env []string } `json:"config"`
	}
	if err == nil {
		_ = json.Unmarshal(b, &c) // what the agent has left there is an image's config; a damaged one is an empty one
	}
	return append([]string{"PATH=" + runtime.DefaultPath}, c.Config.Env...)
}
