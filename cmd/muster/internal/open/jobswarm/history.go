package jobswarm

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/credhelper"
)

const (
	recordVersion = 1
	// keptRecords bounds the files in the home directory. The latest job's are kept even if it has more.
	keptRecords = 1000
	// alwaysPruned is the number of jobs up to which every start enforces keptRecords.
	alwaysPruned = 8
	// listingNodes is how many nodes record the job's node list, which is long in a large job.
	listingNodes = 4
	// prunedFile has the modification time of the newest job that was removed.
	prunedFile = ".pruned"
)

// History reads the records that the user's jobs write when they run without agents. The records are stored in the home directory, so that
// login nodes can read them. Each job has a directory, in which each node writes one file per start.
type History struct{}

type storedRecord struct {
	Version int `json:"version"`
	control.Record
}

// HistoryDir returns the directory of the records of the user's jobs.
func HistoryDir() (string, error) { return historyDir(account.Home(), os.Getenv) }

func historyDir(home string, getenv func(string) string) (string, error) {
	if home == "" {
		return "", errors.New("$HOME is not defined")
	}
	return filepath.Join(cmp.Or(getenv("XDG_STATE_HOME"), filepath.Join(home, ".local", "state")), "muster", "jobs"), nil
}

func shortKey(s string) string { return store.Key(s)[:16] }

// saveRecords writes this node's records, and returns the path of the last that it could write. A failure only costs the report.
func saveRecords(l launch.Launch, records []control.Record) (last string) {
	for _, r := range records {
		path, err := saveRecord(l, beginEarlier(r, l.Waited))
		if err != nil {
			slog.Debug("the job will be missing from reports", "cause", err)
			continue
		}
		last = path
	}
	return last
}

// beginEarlier returns a copy of r that begins with the task's earlier waits. The phases keep their absolute times.
func beginEarlier(r control.Record, waited launch.Waited) control.Record {
	d := waited.Total()
	r = extendBack(r, d)
	if r.StartWait == nil {
		return r
	}
	w := *r.StartWait
	r.StartWait, w.CredentialHelper, w.Reads = &w, credhelper.Elapsed(), shift(w.Reads, d)
	if d > 0 && len(w.Spans) > 0 {
		var earlier []control.Phase
		var end time.Duration
		add := func(part string, took time.Duration) {
			earlier, end = append(earlier, control.Phase{Name: part, Start: end, End: end + took}), end+took
		}
		add(control.PartSetup, waited.Setup)
		add(control.PartResolve, waited.Lookup)
		add(control.PartOtherTask, waited.OtherTask)
		add(control.PartRetry, waited.FailedAgent)
		add(control.PartRendezvous, waited.OtherNodes)
		add(control.PartCopy, waited.Copy)
		w.Spans, w.Resolving = append(earlier, shift(w.Spans, d)...), w.Resolving+waited.Lookup
	}
	return r
}

// extendBack moves a record's beginning into the past, and leaves its StartWait to the caller.
func extendBack(r control.Record, d time.Duration) control.Record {
	r.Began, r.Up = r.Began.Add(-d), max(r.Up-d, 0)
	r.State.Took += d
	r.State.Phases = shift(r.State.Phases, d)
	return r
}

func shift(phases []control.Phase, d time.Duration) (shifted []control.Phase) {
	for _, p := range phases {
		shifted = append(shifted, control.Phase{Name: p.Name, Start: p.Start + d, End: p.End + d})
	}
	return shifted
}

func saveRecord(l launch.Launch, r control.Record) (path string, _ error) {
	root, err := HistoryDir()
	if err != nil {
		return "", err
	}
	position := slices.Index(l.Nodes, l.Self)
	r.Bound = -1 // nobody compares the nodes' clocks
	if position >= listingNodes {
		r.Hosts = nil
	}
	b, err := json.Marshal(storedRecord{recordVersion, r})
	if err != nil {
		return "", err
	}
	dir := filepath.Join(root, shortKey(l.Job))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	file := filepath.Join(dir, shortKey(fmt.Sprintln(r.ID, l.Self, r.Began.UnixNano()))+".json") // a requeued job or a second mpirun has the same stage
	if err := os.WriteFile(file+".new", b, 0o600); err != nil {
		return "", errors.Join(err, os.Remove(file+".new"))
	}
	// Remove old jobs only when adding a file, because replacing a file does not make the history grow. Only node 0 does this cleanup.
	if _, err := os.Stat(file); position == 0 && err != nil {
		defer prune(root, dir)
	}
	return file, os.Rename(file+".new", file)
}

// prune removes the oldest jobs other than current, until the rest have at most keptRecords files. The more jobs there are, the more
// rarely it does so, which keeps the average cost of a start the same.
func prune(root, current string) {
	var jobs []fs.FileInfo
	entries, _ := os.ReadDir(root)
	if len(entries) > alwaysPruned && rand.N(len(entries)) >= alwaysPruned {
		return
	}
	for _, e := range entries {
		if info, err := e.Info(); err == nil && info.IsDir() {
			jobs = append(jobs, info)
		}
	}
	slices.SortFunc(jobs, func(a, b fs.FileInfo) int { return b.ModTime().Compare(a.ModTime()) })
	count, newestRemoved := 0, time.Time{}
	for _, job := range jobs {
		dir := filepath.Join(root, job.Name())
		files, _ := os.ReadDir(dir)
		count += max(len(files), 1)
		if count > keptRecords && dir != current {
			_ = os.RemoveAll(dir)
			newestRemoved = cmp.Or(newestRemoved, job.ModTime())
		}
	}
	if marker := filepath.Join(root, prunedFile); !newestRemoved.IsZero() { // a failure only costs a report's warning
		_ = os.WriteFile(marker, nil, 0o600)
		_ = os.Chtimes(marker, newestRemoved, newestRemoved)
	}
}

// readRecords returns the readable records in the directories of root that match a pattern.
func readRecords(root, pattern string) (records []control.Record) {
	dir := os.DirFS(root)
	files, _ := fs.Glob(dir, pattern+"/*.json")
	for _, file := range files {
		var r storedRecord
		b, err := fs.ReadFile(dir, file)
		if err == nil {
			err = json.Unmarshal(b, &r)
		}
		if err != nil || r.Version != recordVersion || r.ID == "" {
			slog.Warn("skipping an unreadable job record", "file", filepath.Join(root, file), "cause", err)
			continue
		}
		r.Agentless = true
		records = append(records, r.Record)
	}
	return records
}

// wasPrunedSince reports whether prune has removed records that were written after a time.
func wasPrunedSince(root string, since time.Time) bool {
	info, err := os.Stat(filepath.Join(root, prunedFile))
	return err == nil && info.ModTime().After(since)
}

// addHosts gives a node list to the stages whose listing nodes did not wait, and so have no record.
func addHosts(records []control.Record) {
	hosts, isListed := map[string][]string{}, map[string]bool{}
	for _, r := range records {
		hosts[r.ID], isListed[r.ID] = append(hosts[r.ID], r.State.Host), isListed[r.ID] || len(r.Hosts) > 0
	}
	for i, r := range records {
		if r.WaitOnly && !isListed[r.ID] {
			records[i].Hosts, isListed[r.ID] = hosts[r.ID], true
		}
	}
}

// Records answers like an agent: with the stages of q.Job and their nodes' records, or without a job with all stages and the
// records from q.Since on.
func (History) Records(_ context.Context, q control.RecordsRequest, each func(control.RecordsEvent)) error {
	root, err := HistoryDir()
	if err != nil {
		return err
	}
	pattern := "*"
	if q.Job != "" {
		pattern = shortKey(q.Job)
	}
	var e control.RecordsEvent
	stages := map[string]control.Record{}
	isTruncated := !q.Since.IsZero() && wasPrunedSince(root, q.Since)
	records := readRecords(root, pattern)
	addHosts(records)
	for _, r := range records {
		if len(r.Hosts) > 0 && !stages[r.ID].Began.After(r.Began) {
			stages[r.ID] = r
		}
		isInPeriod := !q.Since.IsZero() && !r.Began.Before(q.Since)
		if q.Job != "" || isInPeriod {
			e.Hosts = append(e.Hosts, control.HostRecords{Host: r.State.Host, Records: []control.Record{r}, Truncated: isTruncated})
		}
	}
	if len(stages) == 0 && q.Job != "" {
		return control.Errorf(control.CodeNotFound, "job %s: no record in %s", q.Job, root)
	}
	e.Stages = slices.SortedFunc(maps.Values(stages), func(a, b control.Record) int { return a.Began.Compare(b.Began) })
	each(e)
	return nil
}
