package main

import (
	"encoding/json"
	"errors"
	"os"
	"slices"
	"strings"
)

// passedFile lists the tests that the last run of the short tier passed. -short only ever skips tests, and changes none, so
// the full tier would merely repeat these.
const passedFile = outputDir + "/passed.json"

// passedWhole returns, by package, the top-level tests that passed with all of their subtests.
func (n *tally) passedWhole() map[string][]string {
	incomplete := map[string]bool{}
	for _, r := range routes { // a route that names a subtest runs only that one
		if top, _, partial := strings.Cut(r.test, "/"); partial {
			incomplete[r.pkg+" "+top] = true
		}
	}
	for name := range n.deferred {
		if n.outcomes[name] != "pass" {
			incomplete[topLevel(name)] = true
		}
	}
	for name, outcome := range n.outcomes {
		if outcome != "pass" {
			incomplete[topLevel(name)] = true
		}
	}
	passed := map[string][]string{}
	for name := range n.outcomes {
		if name == topLevel(name) && !incomplete[name] {
			pkg, test, _ := strings.Cut(name, " ")
			passed[pkg] = append(passed[pkg], test)
		}
	}
	for _, tests := range passed {
		slices.Sort(tests)
	}
	return passed
}

// topLevel removes the subtests from a name of the form "PACKAGE TEST/SUBTEST".
func topLevel(name string) string {
	pkg, test, _ := strings.Cut(name, " ")
	top, _, _ := strings.Cut(test, "/")
	return pkg + " " + top
}

func savePassed(file string, passed map[string][]string) error {
	text, err := json.Marshal(passed)
	if err != nil {
		return err
	}
	return os.WriteFile(file, text, 0o644)
}

// takePassed reads the file and removes it, because it is wrong once the source changes.
func takePassed(file string) (passed map[string][]string, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	err = errors.Join(json.Unmarshal(text, &passed), os.Remove(file))
	return passed, err
}
