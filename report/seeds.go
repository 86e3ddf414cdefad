package report

import "github.com/muster-hpc/muster/agent/control"

// seedBytes is what each seed outside a job has fetched for it.
type seedBytes map[string]control.Sources

// merge takes one node's view. Every node sees the seeds' running totals, so the largest is the latest.
func (s seedBytes) merge(view map[string]control.Sources) {
	for seed, fetched := range view {
		if fetched.Origin > s[seed].Origin {
			s[seed] = fetched
		}
	}
}

// fromRegistry returns the seeds' bytes and requests at the registry.
func (s seedBytes) fromRegistry() (sum control.Sources) {
	for _, fetched := range s {
		sum = sum.Add(control.Sources{Origin: fetched.Origin, OriginRequests: fetched.OriginRequests})
	}
	return sum
}
