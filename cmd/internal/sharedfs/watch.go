package sharedfs

import (
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/runtime"
)

// maxFiles limits the search below each mount, which delays the end of a step.
const maxFiles = 10000

// Options are the names of a scheduler's options, for the advice in warnings.
type Options struct{ Bind, Save string }

// SlurmOptions are those of srun and sbatch.
var SlurmOptions = Options{Bind: "--image-bind", Save: "--image-save"}

// A Watcher finds the files that a step writes to its container's temporary layer, above all at the paths of shared file systems.
type Watcher struct {
	layer     string
	options   Options
	mounts    []Mount
	before    map[string]time.Time // mount points, and the files of a named container's earlier steps
	discarded func() string        // describes the changes to the whole layer; may be nil
}

// Watch starts watching a container whose tasks have not started, and will get the variables env. It returns nil if there is
// nothing to watch.
func Watch(h *runtime.Holding, o runtime.HoldOptions, env []string, options Options) *Watcher {
	if o.ReadOnly || h.Written() == "" {
		return nil
	}
	bound := slices.Clone(o.Optional)
	for _, b := range o.Binds {
		bound = append(bound, b.Target)
	}
	w := watch(h.Written(), Outside(Mounted(), bound), options)
	w.discarded = func() string { return h.Discarded(env) }
	return w
}

func watch(layer string, mounts []Mount, options Options) *Watcher {
	w := &Watcher{layer: layer, options: options, mounts: mounts}
	before := map[string]time.Time{}
	for _, m := range mounts {
		maps.Copy(before, w.newFiles(m))
	}
	w.before = before
	return w
}

// newFiles returns the modification times of the files below m that have changed since the watch began.
func (w *Watcher) newFiles(m Mount) map[string]time.Time {
	files := map[string]time.Time{}
	_ = filepath.WalkDir(w.layer+m.Path, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return nil
		}
		path = path[len(w.layer):]
		if info, err := e.Info(); err == nil && !info.ModTime().Equal(w.before[path]) {
			files[path] = info.ModTime()
		}
		if len(files) == maxFiles {
			return fs.SkipAll
		}
		return nil
	})
	return files
}

// Report waits until the plug-in sends a byte, which it does when the step's last task on this node has ended. It answers
// with a "say" line for each file system below which files are lost, or else with one for any other discarded files.
func (w *Watcher) Report(plugin io.ReadWriter) {
	if _, err := plugin.Read(make([]byte, 1)); err != nil {
		return
	}
	node, _ := os.Hostname()
	warned := false
	for _, m := range w.mounts {
		files := slices.Sorted(maps.Keys(w.newFiles(m)))
		if len(files) == 0 {
			continue
		}
		what := fmt.Sprintf("%.200q is", files[0])
		if len(files) > 1 {
			what = fmt.Sprintf("%.200q and other files are", files[0])
		}
		fmt.Fprintf(plugin, "say %s discarded with the container on node %s, because the shared file system %q is not mounted in it; "+
			"add it with %s, or ask the administrator to list it in entry.binds\n", what, node, m.Path, w.options.Bind)
		warned = true
	}
	if warned || w.discarded == nil {
		return
	}
	if files := w.discarded(); files != "" {
		fmt.Fprintf(plugin, "say discarded the changes to %s on node %s; to keep files, use %s, or write them to a directory mounted with %s\n",
			files, node, w.options.Save, w.options.Bind)
	}
}
