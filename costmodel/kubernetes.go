package costmodel

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// A kubeEvent is a Kubernetes event as kubernetes-event-exporter or kubectl prints it, or a list of events.
type kubeEvent struct {
	Reason, Message, Note                    string
	Source                                   struct{ Host, Component string }
	InvolvedObject, Regarding                struct{ Namespace, Name string }
	ReportingInstance                        string
	FirstTimestamp, LastTimestamp, EventTime time.Time
	Items                                    []kubeEvent
}

func (e kubeEvent) node() string {
	return strings.TrimSpace(cmp.Or(e.Source.Host, e.ReportingInstance))
}

func (e kubeEvent) time() time.Time {
	return cmp.Or(e.FirstTimestamp, e.EventTime, e.LastTimestamp).UTC()
}

// kubernetesExperiment is the experiment of kubelet's events.
const kubernetesExperiment = "kubernetes"

// A kubePull is one "Pulled" event.
type kubePull struct {
	image, node string
	end         time.Time
	took        time.Duration
	bytes       float64
}

func (p kubePull) start() time.Time { return p.end.Add(-p.took) }

const (
	runGap     = 2 * time.Minute // a pull that starts this long after all others of its image have ended begins a new run
	cachedRate = 1e9             // B/s; a kubelet that reports more has only checked the manifest
)

var pulledMessage = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^Successfully pulled image "([^"\s]{1,900})" in ([\d.hmµun]+s)(?:.*Image size: (\d{1,15}) bytes)?`)
})

func isKubernetesEvents(text string) bool {
	return strings.HasPrefix(strings.TrimLeft(text, "[ \t\n"), "{") || strings.Contains(text, `"reason":`)
}

// readKubernetesEvents reads a sequence of JSON values, between which there may be lines of a plain log.
func readKubernetesEvents(text string) ([]Event, error) {
	var pulls []kubePull
	changes := map[string][]nodeChange{} // by node
	for rest := text; rest != ""; {
		rest = strings.TrimLeft(rest, "[], \t\n")
		if !strings.HasPrefix(rest, "{") {
			_, rest, _ = strings.Cut(rest, "\n")
			continue
		}
		var e kubeEvent
		d := json.NewDecoder(strings.NewReader(rest))
		err := d.Decode(&e)
		if err == nil {
			pulls, err = e.appendPulls(pulls)
		}
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", 1+strings.Count(text[:len(text)-len(rest)], "\n"), err)
		}
		for _, item := range append(e.Items, e) {
			if c, ok := item.change(); ok {
				changes[item.node()] = append(changes[item.node()], c)
			}
		}
		rest = rest[d.InputOffset():]
	}
	if len(pulls) == 0 {
		return nil, errors.New(`no Kubernetes event says "Successfully pulled image"`)
	}
	slices.SortFunc(pulls, func(a, b kubePull) int {
		return cmp.Or(a.start().Compare(b.start()), cmp.Compare(a.image, b.image), cmp.Compare(a.node, b.node))
	})
	return groupPulls(slices.Compact(pulls), changes), nil // a restarted exporter repeats events
}

func (e kubeEvent) appendPulls(pulls []kubePull) ([]kubePull, error) {
	for _, e := range append(e.Items, e) {
		message := cmp.Or(e.Message, e.Note)
		if e.Reason != "Pulled" || !strings.HasPrefix(message, "Successfully") {
			continue
		}
		m := pulledMessage().FindStringSubmatch(message)
		if m == nil || m[3] == "" {
			return nil, fmt.Errorf("%.120q lacks the duration or the image size, which older kubelets do not report", message)
		}
		p := kubePull{image: m[1], node: e.node(), end: e.time()}
		p.bytes, _ = strconv.ParseFloat(m[3], 64) // digits only
		var err error
		p.took, err = time.ParseDuration(m[2])
		if err != nil || p.took.Seconds() > maxSeconds || p.bytes < 1 || p.node == "" || p.end.IsZero() {
			return nil, fmt.Errorf("the pull of %.80q has no valid node, timestamp, duration or size", p.image)
		}
		pulls = append(pulls, p)
	}
	return pulls, nil
}

// groupPulls turns pulls, sorted by start, into runs. Events do not say which layers a node had, so all count as new.
func groupPulls(pulls []kubePull, changes map[string][]nodeChange) []Event {
	type group struct {
		start, end time.Time
		nodes      map[string]bool
	}
	current := map[string]*group{} // by name
	pulled := map[kubePull]bool{}
	groups, events := make([]*group, len(pulls)), make([]Event, len(pulls))
	for i, p := range pulls {
		name, strategy := p.image, p.strategy(changes[p.node])
		if mounting(strategy) {
			name += " " + strategy
		}
		g := current[name]
		if g == nil || p.start().Sub(g.end) > runGap {
			g = &group{start: p.start(), nodes: map[string]bool{}}
			current[name] = g
		}
		if p.end.After(g.end) {
			g.end = p.end
		}
		onNode := kubePull{image: p.image, node: p.node, bytes: p.bytes}
		groups[i], events[i] = g, Event{
			Run: name + "@" + g.start.Format("20060102T150405"), Experiment: kubernetesExperiment, Strategy: strategy,
			Image: p.image, Content: ContentApp, TotalBytes: p.bytes, NewBytes: p.bytes, InstanceType: "unknown",
			Node: p.node, Start: p.start().Sub(g.start).Seconds(), Pull: p.took.Seconds(),
			Suspect: pulled[onNode] || p.bytes > cachedRate*p.took.Seconds(),
		}
		g.nodes[p.node], pulled[onNode] = true, true
	}
	for i, g := range groups {
		events[i].ClusterNodes = len(g.nodes)
	}
	return events
}
