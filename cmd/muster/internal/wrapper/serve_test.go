package wrapper

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
)

func TestOutageWarning(t *testing.T) {
	askedPeers := view{StagedOnly: true}
	for _, c := range []struct {
		view                view
		offline, needsTasks bool
		says                string
	}{
		{askedPeers, false, false, ""},
		{askedPeers, true, true, "the registry is unavailable"},
		{askedPeers, true, false, "the registry is unavailable"},
		{askedPeers, false, true, "cannot reach the registry"},
		{view{StagedOnly: true, Silent: true}, true, false, ""},
		{view{StagedOnly: true, FileVersion: "1"}, false, true, ""},
		{view{}, true, false, "the registry is unavailable"},
	} {
		if got := c.view.outageWarning(&image.Image{Offline: c.offline}, c.needsTasks); !strings.Contains(got, c.says) || (got == "") != (c.says == "") {
			t.Errorf("%+v: %q", c, got)
		}
	}
}

func TestJobIsToldOfOneFallbackPerImage(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	t.Setenv("SLURM_JOB_ID", "7")
	job, err := os.Create(t.TempDir() + "/stderr")
	if err != nil {
		t.Fatal(err)
	}
	defer job.Close()
	tell := func(v view, cause error) { (&server{view: v, task: taskStderr{job}}).tellLate(v.whyUnshared(cause)) }
	replaced, other := view{Source: source{URI: "/shared/a.sif"}, FileVersion: "1"}, view{Source: source{URI: "/shared/b.sif"}}
	quiet := replaced
	quiet.Silent = true
	tell(quiet, origin.ErrFileChanged)
	for range 4 {
		tell(replaced, origin.ErrFileChanged)
		tell(other, errors.New("no peer has it"))
	}
	tellFallback(func(s string) { t.Errorf("a second sentence: %s", s) }, replaced.Source.URI, "another fallback")
	printed, _ := os.ReadFile(job.Name())
	lines := strings.Split(strings.TrimSpace(string(printed)), "\n")
	if len(lines) != 2 || !strings.Contains(lines[0], "a.sif by itself, because the file was replaced") || !strings.Contains(lines[1], "no peer has it") {
		t.Errorf("the job prints %q", lines)
	}
	history, _ := jobswarm.HistoryDir()
	var records []string
	for began := time.Now(); len(records) < 3 && time.Since(began) < time.Minute; time.Sleep(10 * time.Millisecond) { // a slow write is not awaited
		records, _ = filepath.Glob(history + "/*/*.json")
	}
	if len(records) != 3 {
		t.Errorf("three fallbacks have the records %v", records)
	}
}
