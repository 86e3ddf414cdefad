package main

import (
	"io"
	"slices"
	"strings"
	"testing"
)

func TestMessagesFollowTheVerdict(t *testing.T) {
	const events = `{"Action":"output","Package":"p","Test":"TestX","Output":"    x_test.go:1: the cause\n"}
{"Action":"output","Package":"p","Test":"TestX","Output":"--- FAIL: TestX (1.00s)\n"}
{"Action":"fail","Package":"p","Test":"TestX","Elapsed":1}
`
	var out strings.Builder
	newTally().follow(strings.NewReader(events), &out)
	if !strings.HasSuffix(out.String(), "s\n--- FAIL: TestX (1.00s)\n    x_test.go:1: the cause\n") {
		t.Error(out.String())
	}
}

func TestSummaryRepeatsFailures(t *testing.T) {
	output := slices.Concat([]string{"the cause\n"}, slices.Repeat([]string{"detail\n"}, 500), []string{"the end\n", "--- FAIL: TestX\n"})
	count := newTally()
	count.record(io.Discard, event{Action: "fail", Test: "TestX"}, "p TestX", output)
	var out strings.Builder
	count.summarize(&out)
	text := out.String()
	if !strings.HasPrefix(text, "--- FAIL: TestX\nthe cause\n") || !strings.HasSuffix(text, "the end\n0 passed, 1 failed, 0 skipped\n") ||
		strings.Count(text, "detail") > 2*excerptLines {
		t.Error(text)
	}
}
