package demo

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/tests/registry"
)

// A trial is one measured start of the program.
type trial struct {
	name     string
	began    time.Time
	first    time.Duration // until the program's first output
	requests []registry.Record
}

func (r trial) bytes() (n int64) {
	for _, q := range r.requests {
		n += q.Bytes
	}
	return n
}

// measure records a trial. start returns the time of the program's first output.
func (d *demo) measure(name string, start func() (time.Time, error)) error {
	d.proxy.ResetLog()
	r := trial{name: name, began: time.Now()}
	first, err := start()
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	r.first = first.Sub(r.began)
	r.requests = d.proxy.Log(registry.Match{})
	d.trials = append(d.trials, r)
	fmt.Fprintf(d.Out, "   first output after %.2f s\n", r.first.Seconds())
	return nil
}

// firstOutput runs cmd, prints its output and returns the time at which that began.
func (d *demo) firstOutput(cmd *exec.Cmd) (first time.Time, err error) {
	out, err := cmd.StdoutPipe()
	if err != nil {
		return first, err
	}
	cmd.Stderr = d.Err
	if err := cmd.Start(); err != nil {
		return first, err
	}
	r := bufio.NewReader(out)
	if _, err := r.Peek(1); err == nil {
		first = time.Now()
	}
	text, _ := io.ReadAll(r) // Wait reports a failure
	err = cmd.Wait()
	fmt.Fprintf(d.Out, "   %s\n", bytes.TrimSpace(text))
	if err == nil && first.IsZero() {
		err = errors.New("the program wrote nothing")
	}
	return first, err
}

func printTrials(w io.Writer, trials []trial) {
	tw := tabwriter.NewWriter(w, 2, 8, 3, ' ', 0)
	fmt.Fprintln(tw, "   \tfirst output\tof plain\tfetched\trequests")
	for i, r := range trials {
		fmt.Fprintf(tw, "%d  %s\t%.2f s\t%.0f%%\t%s\t%d\n", i+1, r.name, r.first.Seconds(),
			100*r.first.Seconds()/trials[0].first.Seconds(), render.Bytes(r.bytes()), len(r.requests))
	}
	_ = tw.Flush()
}

// fetchSlices is how many columns the table of fetches has.
const fetchSlices = 8

// printFetches tabulates the bytes fetched, by layer and time.
func printFetches(w io.Writer, r trial, img origin.Image) {
	total := r.first
	for _, q := range r.requests {
		total = max(total, q.Time.Add(q.Duration).Sub(r.began))
	}
	// Row 0 is everything that is not a layer.
	cells := make([][fetchSlices]float64, len(img.Layers)+1)
	for _, q := range r.requests {
		row := 1 + slices.IndexFunc(img.Layers, func(l origin.Descriptor) bool { return q.Kind == registry.Blob && q.Ref == string(l.Digest) })
		// The bytes of a request are spread evenly over its time.
		took := max(q.Duration, time.Microsecond)
		for i := range fetchSlices {
			lo, hi := total*time.Duration(i)/fetchSlices, total*time.Duration(i+1)/fetchSlices
			from := q.Time.Sub(r.began)
			if part := min(hi, from+took) - max(lo, from); part > 0 {
				cells[row][i] += float64(q.Bytes) * float64(part) / float64(took)
			}
		}
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', tabwriter.AlignRight)
	fmt.Fprint(tw, "until\t")
	for i := range fetchSlices {
		fmt.Fprintf(tw, "%.2f s\t", (total * time.Duration(i+1) / fetchSlices).Seconds())
	}
	fmt.Fprintln(tw)
	for row, sums := range cells {
		if row == 0 {
			fmt.Fprint(tw, "manifests and index\t")
		} else {
			fmt.Fprintf(tw, "layer %d of %s\t", row, render.Bytes(img.Layers[row-1].Size))
		}
		for _, b := range sums {
			if b < 5000 {
				fmt.Fprint(tw, ".\t")
			} else {
				fmt.Fprintf(tw, "%.2f\t", b/1e6)
			}
		}
		fmt.Fprintln(tw)
	}
	_ = tw.Flush()
}
