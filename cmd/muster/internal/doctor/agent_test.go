package doctor

import (
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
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
