package jobhooks

import "fmt"

// A Finding is something about a scheduler's configuration that an administrator should know. Level is Fail where jobs with images do not work,
// Warn where they work worse than they could.
type Finding struct{ Level, Text, Remedy string }

// The levels.
const (
	Fail = "fail"
	Warn = "warn"
)

// Findings collects them.
type Findings []Finding

// Add adds one.
func (f *Findings) Add(level, remedy, format string, args ...any) {
	*f = append(*f, Finding{level, fmt.Sprintf(format, args...), remedy})
}
