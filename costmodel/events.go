package costmodel

import (
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/costmodel/internal/table"
	"github.com/muster-hpc/muster/internal/runmark"
)

// What an [Event] pulled.
const (
	ContentApp   = "app"   // an application: only these say anything about networks
	ContentZeros = "zeros" // layers of zeros: inflating and disk, hardly any transfer
)

// An Event is one host's pull of one image, in the columns of the study (shared data "pull_events.csv") and of muster's own
// reports. Bytes are compressed unless they say otherwise; times are seconds.
type Event struct {
	Run           string  // one pull of one image on one cluster
	Experiment    string  // a campaign: what ran in the same weeks with the same set-up
	Strategy      string  // how images came to the hosts: cloud, registry, disk
	Image         string  // name and tag
	Content       string  // ContentApp or ContentZeros
	TotalBytes    float64 // of the image
	NewBytes      float64 // that the host did not have yet, as far as it is known
	UnpackedBytes float64 // inflated; 0 where it is not known
	Layers        float64 // 0 where it is not known
	ClusterNodes  int     // hosts of the cluster; a run may have been seen on fewer
	InstanceType  string
	Node          string  // name of the host within its cluster
	Start         float64 // from the first start of the run
	Pull          float64 // from the host's start until the image was there
	Suspect       bool    // the layers were probably there already
	Concurrent    int     // for muster, about how many starts waited on the host at once, if several; Pull is then only this one's part
}

// ErrEvents is what is wrong with a file of events: its text is one line that says what is accepted.
var ErrEvents = errors.New("events")

func badEvents(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrEvents, fmt.Sprintf(format, args...))
}

// Limits of what is read, so that a wrong file costs little.
const (
	maxSeconds  = 86400 // a pull of more than a day is a file in milliseconds
	maxByteSize = 1 << 50
	leastBytes  = 1e4 // compressed bytes of the median event: less is a file in MB
)

// leastSpeed is compressed bytes per second of the median pull, a thousandth of which a file in milliseconds has: the
// study's are 31 MB/s, and 530 kB/s for zeros, which hardly have compressed bytes.
var leastSpeed = map[string]float64{ContentApp: 100e3, ContentZeros: 5e3}

// columns of a file of events. The order is the study's and is what [WriteEvents] writes.
var columns = []struct {
	name     string
	required bool
}{
	{"run_id", true},
	{"experiment", true},
	{"strategy", true},
	{"image", true},
	{"content", true},
	{"total_bytes", true},
	{"new_bytes", true},
	{"unpacked_bytes", false},
	{"layers", false},
	{"cluster_nodes", true},
	{"nodes_observed", false},
	{"instance_type", true},
	{"node", true},
	{"iteration", false},
	{"start_s", true},
	{"pull_s", true},
	{"wait_s", false},
	{"pods_on_node", false},
	{"suspect_cached", false},
	{"clock", false},
}

// ReadEvents reads a table in the study's columns, or Kubernetes events in JSON as kubernetes-event-exporter and
// kubectl print them. Columns may come in any order, and unknown ones are ignored. Errors are [ErrEvents] and name the
// line. Values in the wrong unit (milliseconds, megabytes) are errors where they can be recognised.
func ReadEvents(r io.Reader) ([]Event, error) {
	text, err := table.Decode(r)
	if err != nil {
		return nil, badEvents("%v", err)
	}
	var events []Event
	if isKubernetesEvents(text) {
		events, err = readKubernetesEvents(text)
	} else {
		err = table.Each(text, requiredColumns(), func(row *table.Row) { events = append(events, eventOf(row)) })
	}
	if err != nil {
		return nil, badEvents("%v", err)
	}
	return events, checkUnits(Usable(events))
}

func requiredColumns() (names []string) {
	for _, col := range columns {
		if col.required {
			names = append(names, col.name)
		}
	}
	return names
}

func eventOf(row *table.Row) Event {
	nodes := row.Number("cluster_nodes", 1, 1e7, "hosts")
	e := Event{
		Run: row.Text("run_id"), Experiment: row.Text("experiment"), Strategy: row.Text("strategy"), Image: row.Text("image"),
		Content: strings.ToLower(row.Text("content")), InstanceType: row.Text("instance_type"), Node: row.Text("node"),
		TotalBytes:    row.Number("total_bytes", 1, maxByteSize, "bytes"),
		NewBytes:      row.Number("new_bytes", 0, maxByteSize, "bytes"),
		UnpackedBytes: row.OptionalNumber("unpacked_bytes", maxByteSize, "bytes"),
		Layers:        row.OptionalNumber("layers", 1e6, "layers"),
		ClusterNodes:  int(nodes),
		Start:         row.Number("start_s", 0, maxSeconds*30, "seconds"),
		Pull:          row.Number("pull_s", 0, maxSeconds, "seconds"),
	}
	if byMuster(e.Strategy) {
		e.Concurrent = int(row.OptionalNumber("pods_on_node", 1e9, "starts"))
	}
	if nodes != math.Trunc(nodes) {
		row.Fail("cluster_nodes is %g; it must be a whole number", nodes)
	}
	if e.Content != ContentApp && e.Content != ContentZeros {
		row.Fail("content is %.40q; it must be app or zeros", e.Content)
	}
	if e.NewBytes > e.TotalBytes*1.001 {
		row.Fail("new_bytes %.0f is more than total_bytes %.0f", e.NewBytes, e.TotalBytes)
	}
	switch s := row.Optional("suspect_cached"); strings.ToLower(s) {
	case "", "0", "false", "no", "0.0":
	case "1", "true", "yes", "1.0":
		e.Suspect = true
	default:
		row.Fail("suspect_cached is %.40q; it must be 0 or 1", s)
	}
	return e
}

// checkUnits finds files whose numbers are no seconds or no bytes: single values may be odd, the median is not.
func checkUnits(events []Event) error {
	var bytes []float64
	speed := map[string][]float64{}
	for _, e := range events {
		bytes = append(bytes, e.TotalBytes)
		speed[e.Content] = append(speed[e.Content], e.TotalBytes/e.Pull)
	}
	if m := median(bytes); m < leastBytes {
		return badEvents("the median of total_bytes is %.0f: sizes must be in bytes, not in MB", m)
	}
	for content, least := range leastSpeed {
		if m := median(speed[content]); m < least {
			return badEvents("the median pull of content %s is %.3g kB/s: pull_s must be in seconds, not in milliseconds", content, m/1e3)
		}
	}
	return nil
}

// WriteEvents writes events in the study's columns. Columns that an Event does not hold are left empty.
func WriteEvents(w io.Writer, events []Event) error {
	c := csv.NewWriter(w)
	head := make([]string, len(columns))
	for i, col := range columns {
		head[i] = col.name
	}
	if err := c.Write(head); err != nil {
		return err
	}
	seen := map[string]int{}
	for _, e := range events {
		seen[e.Run]++
	}
	number := func(v float64) string { return strconv.FormatFloat(v, 'f', -1, 64) }
	known := func(v float64) string {
		if v == 0 {
			return ""
		}
		return number(v)
	}
	for _, e := range events {
		suspect := "0"
		if e.Suspect {
			suspect = "1"
		}
		if err := c.Write([]string{
			table.Escape(e.Run), table.Escape(e.Experiment), table.Escape(e.Strategy), table.Escape(e.Image),
			e.Content, number(e.TotalBytes), number(e.NewBytes),
			known(e.UnpackedBytes), known(e.Layers), strconv.Itoa(e.ClusterNodes), strconv.Itoa(seen[e.Run]),
			table.Escape(e.InstanceType), table.Escape(e.Node), "", number(e.Start), number(e.Pull), "", known(float64(e.Concurrent)), suspect, "",
		}); err != nil {
			return err
		}
	}
	c.Flush()
	return c.Error()
}

// Usable drops the events that say nothing: pulls of layers that the cluster had already or that shared their host with others, and
// kubelet's events for pulls that muster has reported too. If enough remain, it also drops muster's runs that shared their registry.
func Usable(events []Event) []Event {
	usable := slices.DeleteFunc(withoutDuplicates(events), func(e Event) bool { return e.cached() || e.isDelayed() || e.isFromPeers() })
	return withoutContention(usable, downloadsOf(events))
}

func (e Event) isFromPeers() bool { return strings.HasSuffix(e.Run, runmark.FromPeers) }

// isDelayed reports whether an event's time includes more than one undisturbed start.
func (e Event) isDelayed() bool {
	return e.Concurrent > 1 || e.Strategy == conversion || strings.HasSuffix(e.Run, runmark.Disrupted)
}

func (e Event) cached() bool {
	return e.Suspect || e.Pull <= 0.05 || e.NewBytes == 0 && byMuster(e.Strategy)
}

func median(x []float64) float64 { return Quantile(x, 0.5) }

// Quantile is the q-quantile of x by linear interpolation between order statistics, NaN for none. It leaves x as it is.
func Quantile(x []float64, q float64) float64 {
	if len(x) == 0 {
		return math.NaN()
	}
	s := slices.Sorted(slices.Values(x))
	at := q * float64(len(s)-1)
	i := int(at)
	if i+1 >= len(s) {
		return s[len(s)-1]
	}
	return s[i] + (at-float64(i))*(s[i+1]-s[i])
}
