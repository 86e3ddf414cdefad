// Package failures ties the failure tables of the manual to tests on the real schedulers, and breaks registries for them.
package failures

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/site"
)

// Section returns the text below a second-level heading of a page in docs.
func Section(t testing.TB, page, heading string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(site.Top, "docs", page))
	if err != nil {
		t.Fatal(err)
	}
	_, section, ok := strings.Cut(string(text), "\n## "+heading+"\n")
	if !ok {
		t.Fatalf("%s has no section %q", page, heading)
	}
	section, _, _ = strings.Cut(section, "\n## ")
	return section
}

// CheckTable fails unless the causes in a page's failure table are exactly the keys of tests.
func CheckTable[T any](t testing.TB, page string, tests map[string]T) {
	t.Helper()
	var causes []string
	for line := range strings.Lines(Section(t, page, "Failures")) {
		if row, ok := strings.CutPrefix(line, "| "); ok && !strings.HasPrefix(row, "Cause |") {
			cause, _, _ := strings.Cut(row, " | ")
			causes = append(causes, cause)
		}
	}
	slices.Sort(causes)
	if tested := slices.Sorted(maps.Keys(tests)); !slices.Equal(causes, tested) {
		t.Errorf("%s lists\n\t%s\nbut the tests are\n\t%s", page, strings.Join(causes, "\n\t"), strings.Join(tested, "\n\t"))
	}
}
