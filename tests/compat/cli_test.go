package compat

import (
	"bytes"
	"encoding/json"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/release"
)

func output(t *testing.T, binary string, args ...string) string {
	t.Helper()
	var stderr bytes.Buffer
	cmd := exec.CommandContext(t.Context(), binary, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s %q: %v: %s", binary, args, err, &stderr)
	}
	return string(out)
}

var (
	flagName   = regexp.MustCompile(`(?m)^ {2,6}((?:-\w, )?--[\w-]+)`)
	subcommand = regexp.MustCompile(`(?m)^  ([a-z][\w-]*) +\S`)
	setting    = regexp.MustCompile(`(?m)^  ([a-z][\w.-]*)$|(--[\w-]+ +MUSTER_\w+)`)
	exitCode   = regexp.MustCompile(`(?m)^ +\d+  `)
)

// surface lists a command's flags, and its subcommands with theirs.
func surface(t *testing.T, binary string, command ...string) []string {
	name := strings.Join(command, " ")
	found := []string{name}
	_, usage, _ := strings.Cut(output(t, binary, slices.Concat([]string{"help"}, command)...), "Usage:")
	if strings.Contains(usage, "'muster help --all") {
		_, usage, _ = strings.Cut(output(t, binary, slices.Concat([]string{"help", "--all"}, command)...), "Usage:")
	}
	for _, m := range flagName.FindAllStringSubmatch(usage, -1) {
		for flag := range strings.SplitSeq(m[1], ", ") {
			found = append(found, name+" "+flag)
		}
	}
	_, groups, _ := strings.Cut(usage, "\n\n")
	groups, _, _ = strings.Cut(groups, "Flags:\n")
	for _, m := range subcommand.FindAllStringSubmatch(groups, -1) {
		found = append(found, surface(t, binary, append(slices.Clone(command), m[1])...)...)
	}
	return found
}

// fields lists the paths of all values in a JSON document.
func fields(path string, v any) []string {
	found := []string{path}
	switch v := v.(type) {
	case map[string]any:
		for key, child := range v {
			found = append(found, fields(path+"."+key, child)...)
		}
	case []any:
		for _, child := range v {
			found = append(found, fields(path+"[]", child)...)
		}
	}
	return found
}

func TestCommandLine(t *testing.T) {
	current := currentBinary(t)
	old := release.Binary(t)
	// kept checks that everything listed for the release is also listed for this tree.
	kept := func(name string, atLeast int, list func(t *testing.T, binary string) []string) {
		t.Run(name, func(t *testing.T) {
			before, now := slices.Compact(slices.Sorted(slices.Values(list(t, old)))), list(t, current)
			if len(before) < atLeast {
				t.Fatalf("found only %q in the release", before)
			}
			for _, item := range before {
				if !slices.Contains(now, item) {
					t.Errorf("%q is gone", item)
				}
			}
		})
	}
	topic := func(name string, item *regexp.Regexp) func(*testing.T, string) []string {
		return func(t *testing.T, binary string) []string {
			return item.FindAllString(output(t, binary, "help", name), -1)
		}
	}
	jsonOf := func(args ...string) func(*testing.T, string) []string {
		return func(t *testing.T, binary string) []string {
			var v any
			if err := json.Unmarshal([]byte(output(t, binary, append(args, "--json")...)), &v); err != nil {
				t.Fatal(err)
			}
			return fields("", v)
		}
	}
	source := release.Source(t)
	model := filepath.Join(t.TempDir(), "model.json")
	events, _ := filepath.Glob(source + "/costmodel/*/pull_events.csv")
	output(t, old, slices.Concat([]string{"estimate", "fit", "-o", model}, events)...)

	kept("commands and flags", 300, func(t *testing.T, binary string) []string { return surface(t, binary) })
	kept("settings", 100, topic("config", setting))
	kept("exit codes", 13, topic("exit-codes", exitCode))
	kept("version JSON", 3, jsonOf("version"))
	kept("estimate JSON from the release's model and agent.yaml", 20,
		jsonOf("estimate", "2GB", "--hosts", "64", "--price", "3", "--model", model, "--config", source+"/configs/agent.yaml"))
}
