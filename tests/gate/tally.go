package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// An event is one line of go test -json; see `go doc test2json`.
type event struct {
	Action  string
	Package string
	Test    string
	Output  string
	Elapsed float64
}

// slowTest is the duration, in seconds, from which a passing test is listed.
const slowTest = 20

// A tally counts test results. Subtests count as tests.
type tally struct {
	passed, failed int
	skipped        map[string][]string // test names by reason
	recap          []string            // an excerpt of each failed test's output
	outcomes       map[string]string   // pass, fail or skip, by test name
	short          bool                // the tests run with -short, so skips are expected
	deferred       map[string]bool     // the names of the tests that were skipped with -short
}

func newTally() *tally {
	return &tally{skipped: map[string][]string{}, outcomes: map[string]string{}, deferred: map[string]bool{}}
}

// add takes over the results of another tally.
func (n *tally) add(other *tally) {
	n.passed += other.passed
	n.failed += other.failed
	for reason, tests := range other.skipped {
		n.skipped[reason] = append(n.skipped[reason], tests...)
	}
	n.recap = append(n.recap, other.recap...)
	maps.Copy(n.deferred, other.deferred)
	maps.Copy(n.outcomes, other.outcomes)
}

// fail counts and prints a failure that is not a test's.
func (n *tally) fail(w io.Writer, message string) {
	line := "FAIL " + message + "\n"
	fmt.Fprint(w, line)
	n.failed++
	n.recap = append(n.recap, line)
}

// follow counts the events of one test binary, and prints the output of every test that fails. It returns the output that
// belongs to no test, or to one that never finished.
func (n *tally) follow(r io.Reader, w io.Writer) string {
	output := map[string][]string{}
	sc := bufio.NewScanner(r)
	sc.Buffer(make([]byte, 64<<10), 16<<20)
	for sc.Scan() {
		var e event
		if json.Unmarshal(sc.Bytes(), &e) != nil {
			fmt.Fprintln(w, sc.Text())
			continue
		}
		name := strings.TrimSpace(strings.TrimPrefix(e.Package, module) + " " + e.Test)
		switch {
		case e.Action == "output":
			output[name] = append(output[name], e.Output)
		case e.Test != "" && (e.Action == "pass" || e.Action == "skip" || e.Action == "fail"):
			n.record(w, e, name, output[name])
			delete(output, name)
		}
	}
	var rest strings.Builder
	for _, name := range slices.Sorted(maps.Keys(output)) {
		fmt.Fprintf(&rest, "output of %s:\n%s", name, strings.Join(output[name], ""))
	}
	return rest.String()
}

// record counts and prints the result of a test.
func (n *tally) record(w io.Writer, e event, name string, output []string) {
	switch {
	case e.Action == "fail":
		fmt.Fprintf(w, "FAIL %-60s %6.1fs\n%s", name, e.Elapsed, strings.Join(verdictFirst(output), ""))
	case e.Action == "pass" && e.Elapsed >= slowTest:
		fmt.Fprintf(w, "slow %-60s %6.1fs\n", name, e.Elapsed)
	case e.Action == "skip" && n.short:
		n.deferred[name] = true
		return
	}
	n.outcomes[name] = e.Action
	switch e.Action {
	case "pass":
		n.passed++
	case "fail":
		n.failed++
		n.recap = append(n.recap, excerpt(verdictFirst(output))...)
	case "skip":
		reason := skipReason(output)
		n.skipped[reason] = append(n.skipped[reason], name)
	}
}

// verdictFirst orders a failed test's output like go test without -v, so that an excerpt that starts at the verdict has
// the test's messages.
func verdictFirst(output []string) []string {
	i := slices.IndexFunc(output, func(line string) bool { return strings.HasPrefix(line, "--- FAIL: ") })
	if i < 0 {
		return output
	}
	return slices.Concat(output[i:i+1], output[:i], output[i+1:])
}

// excerptLines are kept of both the start and the end of a failed test's output.
const excerptLines = 10

func excerpt(output []string) []string {
	if len(output) <= 2*excerptLines {
		return output
	}
	return slices.Concat(output[:excerptLines], []string{"    ...\n"}, output[len(output)-excerptLines:])
}

var logLine = regexp.MustCompile(`^\s+\S+\.go:\d+: (.+)`)

// skipReason is the last message that a skipped test logged.
func skipReason(output []string) string {
	for _, line := range slices.Backward(output) {
		if m := logLine.FindStringSubmatch(line); m != nil {
			return m[1]
		}
	}
	return "no reason given"
}

// summarize prints the skipped tests by reason, the failed ones again, and the totals.
func (n *tally) summarize(w io.Writer) {
	skipped := len(n.deferred)
	if skipped > 0 {
		fmt.Fprintf(w, "skipped (%d): left to 'make test-full', as are the other end-to-end tests\n", skipped)
	}
	for _, reason := range slices.Sorted(maps.Keys(n.skipped)) {
		tests := n.skipped[reason]
		skipped += len(tests)
		fmt.Fprintf(w, "skipped (%d): %s\n    %s\n", len(tests), reason, strings.Join(tests, "\n    "))
	}
	fmt.Fprint(w, strings.Join(n.recap, ""))
	fmt.Fprintf(w, "%d passed, %d failed, %d skipped\n", n.passed, n.failed, skipped)
}
