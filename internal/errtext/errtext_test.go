package errtext

import "testing"

func FuzzCauseIsNeverTakenForTheRemedy(f *testing.F) {
	f.Add("no referrers API; no tag", "too small;", "push an index; or wait")
	f.Add(";", " ", "")
	f.Fuzz(func(t *testing.T, first, second, advice string) {
		want := Cause(first, second)
		if cause, remedy := Split(want + "; " + advice); cause != want || remedy != advice {
			t.Errorf("cause %q, remedy %q", cause, remedy)
		}
	})
}
