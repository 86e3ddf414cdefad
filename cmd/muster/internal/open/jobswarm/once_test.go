package jobswarm

import (
	"context"
	"testing"
	"time"
)

func TestCanceledTaskLeavesAnothersAnswer(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	asked := 0
	ask := func() string { asked++; return "not signed" }

	Once(t.Context(), "slurm-7", "image", time.Minute, ask)
	Once(canceled, "slurm-7", "image", time.Minute, ask)
	if answer := Once(t.Context(), "slurm-7", "image", time.Minute, ask); answer != "not signed" || asked != 1 {
		t.Errorf("the third task got %q after %d questions", answer, asked)
	}
}

func TestCanceledQuestionIsAskedAgain(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	canceled, cancel := context.WithCancel(t.Context())
	Once(canceled, "slurm-7", "image", time.Minute, func() string { cancel(); return "killed" })
	if answer := Once(t.Context(), "slurm-7", "image", time.Minute, func() string { return "not signed" }); answer != "not signed" {
		t.Errorf("the second task got %q", answer)
	}
}
