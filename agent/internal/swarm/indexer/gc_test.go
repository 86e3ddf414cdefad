package indexer

import "testing"

func TestGCPercent(t *testing.T) {
	for name, c := range map[string]struct{ normal, workers, scanned, want int }{
		"no build":   {200, 0, 3 << 20, 200},
		"large node": {100, 32, 3 << 20, 10},
		"small node": {100, 2, 3 << 20, 32},
		"many jobs":  {100, 2, 20 << 20, 100},
		"GOGC=off":   {-1, 2, 3 << 20, -1},
	} {
		if got := gcPercent(c.normal, c.workers, c.scanned); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}
