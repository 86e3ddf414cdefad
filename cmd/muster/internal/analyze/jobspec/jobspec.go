// Package jobspec reads the images, node count and time limit of a job from the file that it is submitted with: a
// Slurm or Flux batch script, a Flux jobspec, a Kubernetes Job or JobSet, a MiniCluster, or a job of Kubeflow or
// Volcano. Nothing is executed. Whatever may start a container but cannot be followed is an error or a note.
package jobspec

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
)

// A Job is what a job file says. Zero means that it does not say.
type Job struct {
	File      string   `json:"file"`
	Kind      string   `json:"kind"`
	Images    []Image  `json:"images"` // those on most nodes first
	Nodes     int      `json:"nodes,omitempty"`
	TimeLimit float64  `json:"time_limit_s,omitempty"`
	Instance  string   `json:"instance,omitempty"`
	Notes     []string `json:"notes,omitempty"` // assumptions made while reading, and what was skipped
	// InitImage is the image that a Kubernetes operator uses by default for its init container. It is set if the job file names no such
	// image. Images omits it, because the operator installed on the cluster may have a different default.
	InitImage string `json:"init_image,omitempty"`

	unresolved error    // an image that cannot be determined or read
	skipped    []string // the notes on what may start containers but was not followed
}

// An Image is an image and the number of nodes that need it; 0 means all.
type Image struct {
	Ref   string `json:"ref"`
	Nodes int    `json:"nodes,omitempty"`
}

const (
	maxNodes  = 10_000_000
	maxImages = 1000
	maxNotes  = 20
)

// Read reads a job file.
func Read(file string) (*Job, error) {
	text, err := input.ReadText(file)
	if err != nil {
		return nil, input.Errorf("%v", err)
	}
	j, err := parse(string(text), getenv)
	if err != nil {
		return nil, input.Errorf("%s: %v", file, err)
	}
	j.File = file
	return j, nil
}

// getenv is os.Getenv, except that PWD is right even if no shell has set it.
func getenv(name string) string {
	if name != "PWD" {
		return os.Getenv(name)
	}
	dir, _ := os.Getwd() // without one, paths that depend on it are unknown
	return dir
}

func parse(text string, getenv func(string) string) (j *Job, err error) {
	if isScript(text) {
		j, err = parseScript(text, getenv)
	} else {
		j, err = parseDocuments(text)
	}
	switch {
	case err != nil:
		return nil, err
	case j.Nodes < 0 || j.Nodes > maxNodes || !(j.TimeLimit >= 0) || math.IsInf(j.TimeLimit, 0):
		return nil, errors.New("the node count or time limit is out of range")
	case len(j.Images) > maxImages:
		return nil, fmt.Errorf("more than %d images", maxImages)
	}
	for i := range j.Images {
		if j.Images[i].Nodes >= j.Nodes {
			j.Images[i].Nodes = 0
		}
	}
	slices.SortStableFunc(j.Images, func(a, b Image) int { return cmp.Or(b.Nodes, j.Nodes) - cmp.Or(a.Nodes, j.Nodes) })
	return j, nil
}

// image returns the entry for ref, adding it if necessary. The list stops growing once it is past the limit.
func (j *Job) image(ref string) *Image {
	ref = strings.TrimSpace(ref)
	if ref == "" || ref == "none" || len(j.Images) > maxImages {
		return &Image{}
	}
	i := slices.IndexFunc(j.Images, func(i Image) bool { return i.Ref == ref })
	if i < 0 {
		i, j.Images = len(j.Images), append(j.Images, Image{Ref: ref})
	}
	return &j.Images[i]
}

// addGroup adds nodes that run the given images.
func (j *Job) addGroup(nodes int, refs ...string) {
	j.Nodes += nodes
	for _, ref := range slices.Compact(slices.Sorted(slices.Values(refs))) {
		j.image(ref).Nodes += nodes
	}
}

// note adds a note, and reports whether it is new. One last note stands for all that exceed the limit.
func (j *Job) note(text string) bool {
	if len(j.Notes) >= maxNotes && !slices.Contains(j.Notes, text) {
		text = "There are more notes than are shown; further containers may not be counted."
	}
	if slices.Contains(j.Notes, text) {
		return false
	}
	j.Notes = append(j.Notes, text)
	return true
}

// skip notes a part of the file that was not followed.
func (j *Job) skip(format string, args ...any) {
	if j.note(fmt.Sprintf(format, args...)) {
		j.skipped = append(j.skipped, j.Notes[len(j.Notes)-1])
	}
}

// Refs returns the job's images. It fails if there is none or one cannot be determined.
func (j *Job) Refs() (refs []string, err error) {
	if j.unresolved != nil {
		return nil, input.Errorf("%s: %v", j.File, j.unresolved)
	}
	for _, i := range j.Images {
		refs = append(refs, i.Ref)
	}
	if len(refs) == 0 {
		return nil, input.Errorf("%s: the %s names no container image%s", j.File, j.Kind, strings.Join(append([]string{""}, j.skipped...), "\n"))
	}
	return refs, nil
}

// IsFile reports whether a command-line argument is a job file and not an image.
func IsFile(arg string) bool {
	extension := slices.Contains([]string{".sbatch", ".slurm", ".sh", ".yaml", ".yml", ".json", ".txt", ".pbs", ".lsf"}, strings.ToLower(filepath.Ext(arg)))
	isPath := strings.IndexAny(arg, "./") == 0
	st, err := os.Stat(arg)
	switch {
	case err != nil:
		return extension && (isPath || !strings.ContainsAny(arg, ":/"))
	case st.IsDir() || origin.HasImageExtension(arg):
		return false
	case extension || !st.Mode().IsRegular(): // a pipe can be read only once
		return true
	}
	text, err := input.ReadText(arg)
	if err != nil || isPath {
		return err == nil // an image file is binary
	}
	j, err := parse(string(text), getenv) // the file may merely share its name with an image
	return err == nil && (len(j.Images) > 0 || j.Nodes > 1)
}

// Expand replaces the job files among args by their images. It calls warn for each part of a file that it skips.
func Expand(args []string, warn func(string)) (refs []string, err error) {
	for _, arg := range args {
		more := []string{arg}
		if IsFile(arg) {
			j, err := Read(arg)
			if err != nil {
				return nil, err
			}
			if more, err = j.Refs(); err != nil {
				return nil, err
			}
			for _, text := range j.skipped {
				warn(arg + ": " + text)
			}
			if j.InitImage != "" {
				warn(arg + ": " + InitImageSkipped)
			}
		}
		refs = append(refs, more...)
	}
	return refs, nil
}
