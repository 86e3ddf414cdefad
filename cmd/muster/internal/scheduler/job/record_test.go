package job

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/hook/hooktest"
	"github.com/muster-hpc/muster/jobhooks"
)

func TestUnreadableRecordIsKept(t *testing.T) {
	j := jobhooks.Job{Scheduler: "slurm", ID: "3"}
	for text, unreadable := range map[string]bool{`{"job":"slurm-3"}`: false, ``: false, `{"version":2}`: true, `{"job":`: true} {
		for name, replace := range map[string]func(*hook.Call){
			"epilog": func(r *hook.Call) { Release(t.Context(), r, j) },
			"prolog": func(r *hook.Call) { _ = RecordsOf(r).Write(j, Record{}) },
		} {
			r, log := hooktest.New(t)
			if err := os.WriteFile(RecordsOf(r).Path(j.Stage()), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			replace(r)
			kept, _ := filepath.Glob(RecordsOf(r).Path("*.unreadable"))
			if unreadable != (len(kept) == 1) || unreadable && (string(hook.ReadOr(kept[0])) != text || !strings.Contains(log.String(), kept[0])) {
				t.Errorf("%s of %q: kept %q, logged %q", name, text, kept, log)
			}
		}
	}
}

func TestStepContinuesAWaitThatTheAgentMissed(t *testing.T) {
	began := time.Unix(1000, 0)
	ended := began.Add(10 * time.Second)
	unanswered := Record{Unanswered: ended.Sub(began), PendingSince: ended}
	if got := unanswered.WaitingSince(ended.Add(time.Second)); !got.Equal(began) {
		t.Errorf("a step right after the prolog waits since %v, want %v", got, began)
	}
	if got := unanswered.WaitingSince(ended.Add(time.Minute)); !got.IsZero() {
		t.Errorf("a step after other work waits since %v", got)
	}
	if got := (Record{PendingSince: ended}).WaitingSince(ended); !got.IsZero() {
		t.Errorf("after a prolog that the agent has timed, a step waits since %v", got)
	}
}
