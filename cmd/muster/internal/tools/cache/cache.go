// Package cache lists and looks up the images in the local cache, for muster cache.
package cache

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
)

// Listing is what cache ls prints.
type Listing struct {
	Dir    string            `json:"dir"`
	Usage  store.Usage       `json:"usage"`
	Images []store.ImageInfo `json:"images"`
	// Indexes lists the images in the user's index directories, which all of the user's nodes share.
	Indexes []userindex.Image `json:"indexes,omitempty"`
	Places  []Place           `json:"places,omitempty"`
	// InMemory says that Dir is in RAM.
	InMemory bool `json:"inMemory,omitempty"`
}

// Print writes the listing as a table.
func (l Listing) Print(w io.Writer) {
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "IMAGE\tDIGEST\tSIZE\tHERE\tON DISK\tUSED\t")
	for _, i := range l.Images {
		var flags []string
		if i.InUse {
			flags = append(flags, "in use")
		}
		if i.Pinned {
			flags = append(flags, "pinned")
		}
		here := 100.0
		if i.Size > 0 {
			here = 100 * float64(i.Present) / float64(i.Size)
		}
		fmt.Fprintf(tw, "%s\t%.12s\t%s\t%.0f%%\t%s\t%s\t%s\n",
			i.Reference, i.Key, render.Bytes(i.Size), here, render.Bytes(i.Alloc), ago(i.Used), strings.Join(flags, ", "))
	}
	_ = tw.Flush()
	fmt.Fprintf(w, "%s: %s used of %s, %s free on the disk\n", l.Dir, render.Bytes(l.Usage.Used), render.Bytes(l.Usage.Quota), render.Bytes(l.Usage.Free))
	if l.InMemory {
		fmt.Fprintf(w, "%s is in memory, which counts against the limits of jobs\n", l.Dir)
	}
	l.printIndexes(w)
	l.printPlaces(w)
}

// printIndexes prints a summary line for each index directory. It omits image names, because scripts search the listing to find
// out which images this node has cached.
func (l Listing) printIndexes(w io.Writer) {
	count, size := map[userindex.Dir]int{}, map[userindex.Dir]int64{}
	for _, im := range l.Indexes {
		count[im.Dir]++
		size[im.Dir] += im.Size
	}
	for _, dir := range slices.Sorted(maps.Keys(count)) {
		images := "images"
		if count[dir] == 1 {
			images = "image"
		}
		fmt.Fprintf(w, "%s: %s of %s for the indexes and startup profiles of %d %s\n",
			dir, render.Bytes(size[dir]), render.Bytes(userindex.Limit), count[dir], images)
	}
}

// ago formats a time of use. An image of which everything has been evicted has none.
func ago(t time.Time) string {
	d := time.Since(t)
	switch {
	case t.IsZero():
		return "-"
	case d < time.Minute:
		return "now"
	case d < 2*time.Hour:
		return fmt.Sprintf("%d min ago", int(d.Minutes()))
	case d < 48*time.Hour:
		return fmt.Sprintf("%d h ago", int(d.Hours()))
	}
	return fmt.Sprintf("%d days ago", int(d.Hours()/24))
}
