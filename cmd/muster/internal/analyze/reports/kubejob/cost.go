package kubejob

import (
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/report"
)

// applyInstanceTypes names the nodes' instance type in r and, unless a price was given, prices each node by its type.
func (q Query) applyInstanceTypes(r *report.Report, types map[string]string) {
	var money report.Money
	var priced int
	var unlabelled []string
	used, unpriced := map[string]bool{}, map[string]bool{}
	for _, h := range r.Hosts {
		if h.Error != "" && h.StartWait == 0 {
			continue
		}
		instance := types[h.Host]
		price := q.Catalogue.Find(instance).Price
		if used[instance] = true; instance == "" {
			unlabelled = append(unlabelled, h.Host)
		} else if price == 0 {
			unpriced[instance] = true
		}
		priced++
		money.PerHour += price
		money.Total += price * (h.StartWait + h.Idle) / 3600
		money.Reads += price * h.ReadWait / 3600
		money.Idle += price * h.Idle / 3600
	}
	names := slices.Sorted(maps.Keys(used))
	if len(names) == 1 {
		r.Instance = names[0]
	}
	switch {
	case q.Price > 0 || priced == 0:
	case len(unlabelled) > 0:
		r.Notes = append(r.Notes, some(unlabelled)+": no instance type label, or no longer a node; give --price or --instance for the cost")
	case len(unpriced) > 0:
		r.Notes = append(r.Notes, fmt.Sprintf("no price is known for %s; give --price or --catalogue for the cost", some(slices.Sorted(maps.Keys(unpriced)))))
	default:
		money.PerHour = math.Round(money.PerHour/float64(priced)*1e6) / 1e6
		money.Waiting = money.Total + money.Reads
		r.Money, r.Notes = &money, append(r.Notes, "priced by the nodes' instance type labels: "+some(names))
		for _, name := range names {
			r.Notes = append(r.Notes, estimate.Pricing{}.Note(q.Catalogue.Find(name)))
		}
	}
}
