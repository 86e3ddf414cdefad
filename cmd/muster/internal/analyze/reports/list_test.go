package reports

import (
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
)

// A start from the cache fails after 2 s. The node has tried to share the image from the beginning, and has it after 5 s.
func TestListCountsOverlappingAttemptsOnce(t *testing.T) {
	spans := []control.Phase{{Name: control.PartRetry, End: 2 * time.Second}, {Name: control.PartResolve, End: 5 * time.Second}}
	var out strings.Builder
	PrintList(&out, []control.Record{{State: control.HostState{Took: 5 * time.Second}, StartWait: &control.StartWait{Spans: spans}}}, false)
	if !strings.Contains(out.String(), "5.00 s") {
		t.Error(out.String())
	}
}
