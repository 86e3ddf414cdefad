// Package jobspec reads the images, node count and time limit of a job from the file that it is submitted with: a
// Slurm or Flux batch script, a Flux jobspec, a Kubernetes Job or JobSet, a MiniCluster, a LeaderWorkerSet, or a
// job of Kubeflow, Ray or Volcano. Nothing is executed. Whatever may start a container but cannot be followed is an error or a note.
//
// A script is read in three steps:
//
//  1. Its directives give the job's size (script.go).
//  2. Its commands are expanded in order (walk.go), and each is placed on the nodes that run it (placement.go).
//  3. Each image is traced through pulls and copies to its source, which gives its [Route] (routes.go).
package jobspec

import (
	"bytes"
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

	unresolved      error    // an image that cannot be determined or read
	skipped         []string // the notes on what may start containers but was not followed
	uses            []Image  // like Images, but with those that cannot be looked up, and with node counts that the job's size does not limit
	usesShifter     bool
	guessedNodes    int // for AssumeNodes
	guessReason     string
	script          string // empty for other kinds of file
	reading         reading
	isHeterogeneous bool
}

// A reading is how a file is read.
type reading struct {
	getenv          func(string) string
	nodes           int  // replaces a script's node count, unless 0
	takesLastChoice bool // A variable that is assigned under a condition has the last such value, and is not unknown.
	takesNoOptions  bool // The loops that parse the script's own options are skipped.
	guessesNodes    bool // A component without a node count gets its likely one.
	isZsh           bool
}

const (
	kindScript  = "batch script"
	kindJobspec = "Flux jobspec"
)

// OnKubernetes reports whether the job's nodes are pods.
func (j *Job) OnKubernetes() bool { return j.Kind != kindScript && j.Kind != kindJobspec }

// An Image is an image and the number of nodes that need it; 0 means all.
type Image struct {
	Ref       string `json:"ref"`
	Nodes     int    `json:"nodes,omitempty"`
	Route     Route  `json:"route,omitempty"`
	ReadWhole bool   `json:"read_whole,omitempty"` // Each node copies or unpacks the file, and does not mount it.
	Repeats   int    `json:"repeats,omitempty"`    // the number of further steps that unpack the image again
	// PullsPerNode is the number of a node's tasks that each pull the image, if there are several.
	PullsPerNode int `json:"pulls_per_node,omitempty"`

	routed      bool // A command or directive has set Route.
	conditional bool // Only commands that may not run use the image.
	compressed  bool // see IsCompressed
	isPulled    bool // A command makes a file of it.
	isStarted   bool // A command starts it.
	concurrent  int  // the nodes of the jobs and steps that run side by side
	unpackedOn  int  // the nodes of the largest step for pyxis

	isUnpackedInParts bool // Pyxis unpacks it for steps that run side by side.
	holdsScript       bool // Pyxis runs the batch script in the image.
}

// IsUnpacked reports whether each run of the job unpacks the image, even if the nodes have cached it.
func (i Image) IsUnpacked() bool { return i.unpackedOn > 0 || i.holdsScript }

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

// Resized returns the job that a script describes if it is submitted to another number of nodes, as with sbatch -N. It returns j
// if the file is no script, or has several components.
func (j *Job) Resized(nodes int) *Job {
	if j.script == "" || j.isHeterogeneous || nodes == j.Nodes {
		return j
	}
	how := j.reading
	how.nodes = nodes
	resized, err := how.parse(j.script)
	if err != nil {
		return j
	}
	return resized
}

// WithLastChoice returns the job with its script's default images, or else the last of those between which it chooses. It returns j if
// all images are known, or if that would not determine them.
func (j *Job) WithLastChoice() *Job {
	if j.unresolved == nil || j.script == "" {
		return j
	}
	defaults, last := j.reading, j.reading
	defaults.takesNoOptions, last.takesLastChoice = true, true
	for _, how := range []reading{defaults, last} {
		chosen, err := how.parse(j.script)
		if err == nil && chosen.unresolved == nil && len(chosen.Images) > 0 {
			chosen.File = j.File
			return chosen
		}
	}
	return j
}

// getenv is os.Getenv, except that PWD is right even if no shell has set it.
func getenv(name string) string {
	if name != "PWD" {
		return os.Getenv(name)
	}
	dir, _ := os.Getwd() // without one, paths that depend on it are unknown
	return dir
}

func parse(text string, getenv func(string) string) (*Job, error) {
	return reading{getenv: getenv}.parse(text)
}

func (how reading) parse(text string) (j *Job, err error) {
	if isScript(text) {
		j, err = parseScript(text, how)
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
	if j.unresolved != nil {
		j.note(fmt.Sprintf("An image could not be determined (%v).", j.unresolved))
	}
	if len(j.Images) > 1 && slices.ContainsFunc(j.Images, func(i Image) bool { return i.conditional }) {
		j.note("The script's conditions are not evaluated; the images of all branches are counted.")
	}
	j.uses = j.Images
	j.listImages()
	return j, nil
}

// Uses is like Images, but includes the images that cannot be looked up.
func (j *Job) Uses() []Image {
	all := slices.Clone(j.uses)
	for i := range all {
		if all[i].Nodes >= j.Nodes {
			all[i].Nodes = 0
		}
	}
	slices.SortStableFunc(all, func(a, b Image) int { return cmp.Or(b.Nodes, j.Nodes) - cmp.Or(a.Nodes, j.Nodes) })
	return all
}

func (j *Job) listImages() {
	j.Images = slices.DeleteFunc(j.Uses(), func(i Image) bool { return j.unresolved != nil && checkReadable(i.Ref) != nil })
}

// AssumeNodes gives a script without a node count its likely size, and notes that.
func (j *Job) AssumeNodes() {
	if j.Nodes > 0 || j.guessedNodes == 0 {
		return
	}
	nodes, reason := j.guessedNodes, j.guessReason
	if j.script != "" { // its steps are placed by the size of the job, or of its components
		how := j.reading
		how.guessesNodes = j.isHeterogeneous
		if !j.isHeterogeneous {
			how.nodes = nodes
		}
		sized, err := how.parse(j.script)
		if err != nil {
			return
		}
		sized.File = j.File
		*j = *sized
	}
	j.Nodes = nodes
	j.note(fmt.Sprintf("The script gives no node count, so muster assumes %d, %s; otherwise give --hosts.", nodes, reason))
	j.listImages()
}

// hasOneNode reports whether the job has one node, or would get one from AssumeNodes.
func (j *Job) hasOneNode() bool { return cmp.Or(j.Nodes, j.guessedNodes) == 1 }

// image returns the entry for ref, adding it if necessary. The list stops growing once it is past the limit.
func (j *Job) image(ref string) *Image {
	ref = strings.TrimSpace(ref)
	if ref == "" || ref == "none" || len(j.Images) > maxImages {
		return &Image{}
	}
	i := slices.IndexFunc(j.Images, func(i Image) bool { return i.Ref == ref })
	if i < 0 {
		i, j.Images = len(j.Images), append(j.Images, Image{Ref: ref, Route: sourceOf(ref).route})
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
	text = strings.ReplaceAll(text, unknown, "…")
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
		return nil, input.Errorf("%s: the %s names no container image%s", j.File, j.Kind, j.whatWasSkipped())
	}
	return refs, nil
}

func (j *Job) whatWasSkipped() string {
	if len(j.skipped) == 0 {
		return ""
	}
	return ".\n" + strings.Join(j.skipped, "\n")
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
	if bytes.HasPrefix(text, []byte("#SBATCH")) || bytes.Contains(text, []byte("\n#SBATCH")) {
		return true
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
