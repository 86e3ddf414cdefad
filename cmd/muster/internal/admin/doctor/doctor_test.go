package doctor

import "testing"

func TestOnlySchedulerFails(t *testing.T) {
	for _, tt := range []struct {
		report Report
		want   bool
	}{
		{Report{{What: "fuse", Level: "ok"}, {What: "slurm", Level: warn}}, false},
		{Report{{What: "fuse", Level: warn}, {What: "slurm", Level: fail}, {What: "flux", Level: fail}}, true},
		{Report{{What: "fuse", Level: fail}, {What: "slurm", Level: fail}}, false},
	} {
		d := doctor{report: tt.report}
		if got := d.onlySchedulerFails(); got != tt.want {
			t.Errorf("%v: %v", tt.report, got)
		}
	}
}
