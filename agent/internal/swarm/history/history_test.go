package history

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/internal/swarm/wiretest"
)

func TestHistory(t *testing.T) {
	h := &Files{Log: slog.New(slog.DiscardHandler), Dir: filepath.Join(t.TempDir(), "history")}
	at := func(id string, second int64, took time.Duration) control.Record {
		return control.Record{ID: id, Job: id, Began: time.Unix(second, 0), State: control.HostState{Took: took}}
	}
	for i := range int64(maxFiles + 20) {
		if err := h.Save(at(fmt.Sprint("job/", i%7), 1000+i, time.Duration(i))); err != nil {
			t.Fatal(err)
		}
	}
	all := slices.Collect(h.newest())
	slices.Reverse(all)
	if len(all) != maxFiles || all[0].Began.Unix() != 1020 || all[len(all)-1].Began.Unix() != 1000+maxFiles+19 {
		t.Fatalf("%d records, from %v", len(all), all[0].Began)
	}
	if r, err := h.Find("job/3"); err != nil || r.ID != "job/3" || r.State.Took < maxFiles {
		t.Errorf("newest of a stage: %+v, %v", r, err)
	}
	if _, err := h.Find("other"); err == nil {
		t.Error("found what is not there")
	}
	// A record that is written again takes the place of what was written before.
	if err := h.Save(at("job/0", 5000, 1)); err != nil {
		t.Fatal(err)
	}
	if err := h.Update("job/0", func(r *control.Record) error { r.State.Took = 2; return nil }); err != nil {
		t.Fatal(err)
	}
	if r, err := h.Find("job/0"); err != nil || r.State.Took != 2 || len(h.names()) != maxFiles {
		t.Errorf("%+v, %v, %d files", r, err, len(h.names()))
	}
	// One user's many jobs leave another one's few.
	few := at("few", 1, 0)
	few.UID = 4711
	if err := h.Save(few); err != nil {
		t.Fatal(err)
	}
	for i := range int64(5) {
		if err := h.Save(at("many", 6000+i, 0)); err != nil {
			t.Fatal(err)
		}
	}
	if r, err := h.Find("few"); err != nil || r.UID != 4711 || len(h.names()) != maxFiles {
		t.Errorf("another user's record: %+v, %v, %d files", r, err, len(h.names()))
	}
	// One that is damaged is as good as none.
	if err := os.WriteFile(filepath.Join(h.Dir, h.names()[1]), []byte("nonsense"), 0o600); err != nil {
		t.Fatal(err)
	}
	if all := slices.Collect(h.newest()); len(all) != maxFiles-1 {
		t.Errorf("%d records beside a damaged one", len(all))
	}
}

func TestAlign(t *testing.T) {
	here := time.Unix(1_000_000, 0)
	// A host whose clock is 5 s ahead now and was 2 s behind when the stage began, an hour ago.
	s := sample{Clock{Wall: here.Add(5 * time.Second), Boot: "a", Up: 10 * time.Hour}, here, time.Millisecond}
	r := control.Record{Began: here.Add(-time.Hour - 2*time.Second), Boot: "a", Up: 9 * time.Hour}
	began, bound := s.align(r)
	if !began.Equal(here.Add(-time.Hour)) || bound != time.Millisecond+72*time.Millisecond {
		t.Errorf("%v ± %v", began, bound)
	}
	// It was started anew since: its own clock is all there is.
	r.Boot, r.Began = "b", here.Add(-time.Hour+5*time.Second)
	if began, bound = s.align(r); !began.Equal(here.Add(-time.Hour)) || bound >= 0 {
		t.Errorf("%v ± %v", began, bound)
	}
}

func TestWire(t *testing.T) {
	wiretest.RPC(t, clockRPC)
	wiretest.RPC(t, recordsRPC)
	wiretest.RPC(t, copyRPC)
}

// A lazy start is recorded when it is mounted, and goes on transferring after that.
func TestCurrentPrefersRunning(t *testing.T) {
	record := func(id string, second, sent int64) control.Record {
		return control.Record{ID: id, Began: time.Unix(second, 0), State: control.HostState{Sent: sent}}
	}
	h := &History{
		Files:   Files{Log: slog.New(slog.DiscardHandler), Dir: t.TempDir()},
		running: func() []control.Record { return []control.Record{record("a", 2, 20), record("b", 3, 30)} },
	}
	for _, r := range []control.Record{record("a", 1, 10), record("a", 2, 0), record("c", 4, 40)} {
		if err := h.Save(r); err != nil {
			t.Fatal(err)
		}
	}
	var sent []int64
	for _, r := range h.current() {
		sent = append(sent, r.State.Sent)
	}
	if want := []int64{40, 30, 20, 10}; !slices.Equal(sent, want) {
		t.Errorf("sent %v, want %v", sent, want)
	}
	h.node = &cluster.Node{Options: cluster.Options{Name: "self"}}
	if r := h.local("self", query{IDs: []string{"a"}}).Records; len(r) != 2 || r[1].State.Sent != 20 {
		t.Errorf("a job's report has %+v", r)
	}
}

func TestUsersPeriodHasWhatALateNodeHasFetchedForThem(t *testing.T) {
	record := func(id, job string, uid, second int64) control.Record {
		return control.Record{ID: id, Job: job, UID: uid, Began: time.Unix(second, 0)}
	}
	records := []control.Record{
		record("mine", "", 0, 10), record("theirs", "", 0, 11), record("mine", "root's", 0, 12), record("mine", "a", 1, 16), record("theirs", "b", 2, 17),
	}
	h := &History{
		Files: Files{Log: slog.New(slog.DiscardHandler), Dir: t.TempDir()}, node: &cluster.Node{Options: cluster.Options{Name: "self"}},
		running: func() []control.Record { return records },
	}
	h.copies = Files{Log: h.Log, Dir: t.TempDir()}
	h.node.Scheduler = func(string) bool { return true }
	for _, r := range records {
		if _, err := h.handleCopy(t.Context(), "late", r); err != nil {
			t.Fatal(err)
		}
	}
	q := query{UID: 1, Since: time.Unix(5, 0)}
	for source, list := range map[string][]control.Record{"the node": h.local("self", q).Records, "its copies": h.copiesOf("late", q, nil)} {
		var got []int64
		for _, r := range list {
			got = append(got, r.Began.Unix())
		}
		if !slices.Equal(got, []int64{16, 10}) {
			t.Errorf("the records from %s began at %v", source, got)
		}
	}
}
