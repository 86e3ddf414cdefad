package doctor

import (
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

func TestClocksApart(t *testing.T) {
	for want, clocks := range map[string][]control.Clock{
		"":                       {{Host: "b", Ahead: time.Second}, {Host: "c", Ahead: -time.Second}},
		"fail this node's clock": {{Host: "b", Ahead: -time.Hour}, {Host: "c", Ahead: -time.Hour}},
		"warn c is 1h0m0s ahead": {{Host: "b"}, {Host: "c", Ahead: time.Hour}},
		"warn b is 6s behind":    {{Host: "b", Ahead: -6 * time.Second}},
	} {
		var d doctor
		d.clockSkew(clocks)
		got := ""
		for _, f := range d.report {
			got += f.Level + " " + f.Text
		}
		level, text, _ := strings.Cut(want, " ")
		if !strings.HasPrefix(got, level) || !strings.Contains(got, text) || want == "" && got != "" {
			t.Errorf("%v: %q, want %q", clocks, got, want)
		}
	}
}

func TestBackgroundWork(t *testing.T) {
	var d doctor
	cfg := config.Default()
	d.Config = &cfg
	if d.backgroundWork(); len(d.report) > 0 {
		t.Errorf("by default: %v", d.report)
	}
	d.Config.Agent.FetchOn, d.Config.Agent.ServeOthers = false, false
	if d.backgroundWork(); len(d.report) != 2 || d.report[0].Level != warn || d.report[1].Level != warn {
		t.Errorf("both disabled: %v", d.report)
	}
}
