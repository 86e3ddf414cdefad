package jobswarm

import (
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
)

func TestOnlyFinalErrorsAreRecordedAsFailures(t *testing.T) {
	for _, c := range []struct {
		image   string
		code    int
		isFinal bool
	}{
		{"localhost/app:1", control.CodeUnreachable, true},
		{"localhost/app:1", control.CodeNotFound, true},
		{"localhost/app:1", control.CodeOther, false},
		{"/images/app.sif", control.CodeUnauthorized, false}, // the real Apptainer may still start it
	} {
		ref, err := origin.ParseReference(c.image)
		must(t, err)
		if failsTheStart(&control.Error{Code: c.code}, ref) != c.isFinal {
			t.Errorf("%+v", c)
		}
	}
}
