package interval

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/muster-hpc/muster/ztoc"
)

const universe = 64

// bits returns the set of offsets that the ranges cover.
func bits(t *testing.T, list []ztoc.Range) (set uint64) {
	for _, r := range list {
		if r.Empty() {
			t.Fatalf("%v has an empty range", list)
		}
		for i := r.Start; i < r.End; i++ {
			set |= 1 << i
		}
	}
	return set
}

func random(rng *rand.Rand) (list []ztoc.Range) {
	for range rng.IntN(8) {
		start := rng.Int64N(universe)
		list = append(list, ztoc.Range{Start: start, End: min(universe, start+1+rng.Int64N(12))})
	}
	return list
}

func TestAgainstBitSets(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 5000 {
		list, unsorted := random(rng), random(rng)
		others := Union(slices.Clone(unsorted))
		if bits(t, others) != bits(t, unsorted) {
			t.Fatalf("Union(%v) = %v", unsorted, others)
		}
		for i := 1; i < len(others); i++ {
			if others[i-1].End >= others[i].Start {
				t.Fatalf("Union(%v) = %v is not merged", unsorted, others)
			}
		}
		in, out := Split(list, others)
		if bits(t, in) != bits(t, list)&bits(t, others) || bits(t, out) != bits(t, list)&^bits(t, others) {
			t.Fatalf("Split(%v, %v) = %v, %v", list, others, in, out)
		}
	}
}
