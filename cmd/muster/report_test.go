package main

import (
	"path/filepath"
	"testing"
)

// Wrong flags are told of in one line, before any agent is asked.
func TestReportErrors(t *testing.T) {
	none := filepath.Join(t.TempDir(), "none")
	for want, args := range map[string][]string{
		"instance type": {"job", "--instance", "abacus"},
		"--price":       {"job", "--price", "cheap"},
		"more than 0":   {"job", "--price", "0"},
		"0 to 50":       {"job", "--earlier", "51"},
		"job/NAME":      {"train", "-n", "research"},
		"no job":        {"--csv", "x"},
	} {
		oneLineError(t, want, append([]string{"report", "--agent-socket", none}, args...)...)
	}
	if _, errs, code := inProcess(t, "report", "job", "--agent-socket", none); code != exitNoAgent {
		t.Errorf("without an agent: code %d, %s", code, errs)
	}
}
