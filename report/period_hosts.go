package report

import (
	"slices"
	"time"

	"github.com/muster-hpc/muster/costmodel"
)

// A SlowHost was slow at least twice, and in at least a third of the stages that it could be compared in.
type SlowHost struct {
	Host   string  `json:"host"`
	Stages int     `json:"stages"`
	Slow   int     `json:"slow"`
	Factor float64 `json:"factor"` // mean of its time ÷ the median host's, when it was slow
}

// compareHosts counts who was slow among the hosts that had to fetch the image.
func compareHosts(run []*visit, hosts map[string]SlowHost) {
	compared := slices.DeleteFunc(slices.Clone(run), func(v *visit) bool { return !v.asked || !v.isCold() || !v.isReady() })
	if len(compared) < minCommon {
		return
	}
	var start, reads float64 // the longest waits
	for _, v := range compared {
		start, reads = max(start, v.took()), max(reads, v.reads())
	}
	var fetched []Host
	var waits []float64
	for _, v := range compared {
		h := Host{Host: v.State.Host, Start: time.Duration(v.start - run[0].start).Seconds(), Took: v.took(), Work: v.Work}
		h.Bytes.Sources, h.readsFiles = v.State.Bytes, originOf(v.Image) == sourceFileSystem
		if reads > start {
			h.Work, h.ReadWait = v.Waits.Work, v.reads()
		}
		fetched, waits = append(fetched, h), append(waits, h.Took+h.ReadWait)
	}
	typical := medianOf(fetched)
	var behindLinks []string
	if longest := max(start, reads); longest >= slowStart { // a slow link can delay all nodes equally
		if node := slowLink(fetched, longest); node != "" {
			behindLinks = withLikeLinks(node, fetched, longest)
		}
	}
	for _, h := range fetched {
		s := hosts[h.Host]
		s.Host, s.Stages = h.Host, s.Stages+1
		switch {
		case slices.Contains(behindLinks, h.Host):
			s.addSlow((h.Took + h.ReadWait) / max(costmodel.Quantile(waits, 0.5), 1e-3))
		case typical.exceededBy(h):
			s.addSlow(h.Took / typical.took)
		}
		hosts[h.Host] = s
	}
}

func (s *SlowHost) addSlow(factor float64) {
	s.Slow++
	s.Factor += (factor - s.Factor) / float64(s.Slow)
}
