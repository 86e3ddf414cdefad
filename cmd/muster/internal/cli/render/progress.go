package render

import (
	"fmt"
	"io"
	"time"

	"github.com/muster-hpc/muster/agent/image"
)

const (
	// SilentFor is how long an operation runs before its progress is shown.
	SilentFor = 700 * time.Millisecond
	// BarEvery is the interval between updates on a terminal.
	BarEvery = 100 * time.Millisecond
	// LineEvery is the interval between updates in a file or pipe.
	LineEvery = 10 * time.Second

	clearLine = "\r\x1b[K"
	barCells  = 24
)

// A Progress is a status line: redrawn in place on a terminal, and appended at intervals elsewhere.
type Progress struct {
	w            io.Writer
	terminal     bool
	began, drawn time.Time
}

// NewProgress starts timing an operation.
func NewProgress(w io.Writer) *Progress {
	return &Progress{w: w, terminal: IsTerminal(w), began: time.Now()}
}

// Update calls line and shows the result, if an update is due.
func (p *Progress) Update(line func(elapsed time.Duration, terminal bool) string) {
	every := LineEvery
	if p.terminal {
		every = BarEvery
	}
	if time.Since(p.began) < SilentFor || time.Since(p.drawn) < every {
		return
	}
	p.drawn = time.Now()
	text := string(Sanitize([]byte(line(time.Since(p.began), p.terminal))))
	if p.terminal {
		fmt.Fprint(p.w, clearLine+Fit(text, Width(p.w)))
	} else {
		fmt.Fprintln(p.w, "muster: "+text)
	}
}

// Clear removes the line from a terminal.
func (p *Progress) Clear() {
	if p.terminal && !p.drawn.IsZero() {
		fmt.Fprint(p.w, clearLine)
	}
}

// Opening shows the progress of opening an image until stop is called.
func Opening(w io.Writer, name string, snapshot func() image.Snapshot) (stop func()) {
	end, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		p := NewProgress(w)
		defer p.Clear()
		for {
			select {
			case <-end:
				return
			case <-time.After(BarEvery):
				p.Update(func(elapsed time.Duration, bar bool) string { return openingLine(name, snapshot(), elapsed, bar) })
			}
		}
	}()
	return func() { close(end); <-ended }
}

func openingLine(name string, s image.Snapshot, since time.Duration, bar bool) string {
	switch s.Phase {
	case "pull":
		done := 0.0
		if s.PullTotal > 0 {
			done = float64(s.Pulled) / float64(s.PullTotal)
		}
		text := fmt.Sprintf("%s of %s", Bytes(s.Pulled), Bytes(s.PullTotal))
		if rate := float64(s.Pulled) / since.Seconds(); rate > 0 && s.Pulled < s.PullTotal {
			text += fmt.Sprintf(", %s left", time.Duration(float64(s.PullTotal-s.Pulled)/rate*float64(time.Second)).Round(time.Second))
		}
		if bar { // numbers first: a narrow terminal truncates the line
			return Bar(done, barCells) + " " + text + ", first pull of " + name
		}
		return name + ": downloading whole layers: " + text
	case "resolve":
		return name + ": resolving"
	case "index":
		return fmt.Sprintf("%s: looking for an index, %s fetched", name, Bytes(s.Fetched.OriginBytes))
	case "table":
		return name + ": building file system metadata"
	}
	return name + ": opening"
}
