package sitepolicy

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"
)

func TestOnlySuccessAllows(t *testing.T) {
	for script, want := range map[string]string{
		`test "$*" = "localhost/app sha256:1 7 sha256:2"`: "",
		"sleep 2 &": "",
		"seq 100000; echo 'not signed' >&2; false": "not signed",
		"exit 3":          "exit status 3",
		"kill -9 $$":      "killed",
		"sleep 600 | cat": "did not answer",
	} {
		command := t.TempDir() + "/policy"
		if err := os.WriteFile(command, []byte("#!/bin/sh\n"+script), 0o755); err != nil {
			t.Fatal(err)
		}
		limit := time.Minute
		if want == "did not answer" {
			limit = 100 * time.Millisecond
		}
		ctx, cancel := context.WithTimeout(t.Context(), limit)
		q := Question{"localhost/app", "sha256:1", 7, "sha256:2"}
		reason := q.Ask(ctx, command)
		cancel()
		if IsRefusal(q.Verdict(t.Context(), reason)) != (want != "") || !strings.Contains(reason, want) {
			t.Errorf("%s: got %q, want %q", script, reason, want)
		}
	}
	if reason := (Question{}).Ask(t.Context(), "/absent"); reason == "" {
		t.Error("a missing command allows images")
	}
}
