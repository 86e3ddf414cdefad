package estimate

import (
	"strings"
	"testing"
)

func TestAdviceNamesOnlyWhatIsMissing(t *testing.T) {
	const ref = "127.0.0.1:1/app:1"
	has, lacks := func(string) bool { return true }, func(string) bool { return false }
	for _, tt := range []struct {
		indexed float64 // seconds with an index; the first start takes 50
		ref     string
		Indexes
		want string
	}{
		{10, ref, Indexes{Exist: lacks}, "muster index push"},
		{10, ref, Indexes{Exist: has}, "the index exists already"},
		{10, "20GB", Indexes{Exist: has}, "muster index push"},
		{50, ref, Indexes{}, "Set index.location"},
		{50, ref, Indexes{HasLocation: true}, "that the first leaves in index.location"},
	} {
		r := Result{Summary: []Start{{Seconds: 100}, {Seconds: 50}, {Seconds: tt.indexed}, {Seconds: 5}}, Indexes: tt.Indexes, refs: []string{tt.ref}, pulls: true}
		if got := r.advice(); !strings.Contains(got, tt.want) {
			t.Errorf("got %q, want %q", got, tt.want)
		}
	}
}
