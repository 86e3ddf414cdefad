package routes

import (
	"fmt"
	"iter"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// bound is the timeout for any single operation. It is much longer than necessary, so that a busy machine causes no failure.
const bound = 90 * time.Second

// A cell is one test case: it checks one guarantee for one way of running an image (see doc.go). It is not safe for concurrent use.
type cell struct {
	column
	t     *testing.T
	site  *site
	name  string // prefix for image and file names; must not be a substring of another cell's name
	user  user
	hosts []*lab.Host // the compute nodes on which this test case runs its jobs

	names    int      // how many names newName has returned
	context  string   // prefix for failure messages; names the running subtest (see cell.part)
	problems []string // failure messages
	omitted  []string // the reasons why checks were skipped
	steps    []*step
	cleanups []func()
	// checksLeftovers is set by tests that check cleanup. It makes a containerd job remove its image as soon as the job ends.
	checksLeftovers bool
}

var cellCount atomic.Int32

// runCell calls check with a new cell. It returns the failure messages and the reasons for any skipped checks.
func runCell(t *testing.T, s *site, col column, check func(*cell)) (problems, omitted []string) {
	number := int(cellCount.Add(1))
	c := &cell{column: col, t: t, site: s, name: fmt.Sprintf("cell%03d", number)}
	for i := range col.nodes {
		c.hosts = append(c.hosts, s.nodes[(number+i)%len(s.nodes)])
	}
	// Sort the nodes by name, to match the order that the scheduler uses.
	slices.SortFunc(c.hosts, func(a, b *lab.Host) int { return strings.Compare(a.Name, b.Name) })
	c.part("", func() {
		c.user = s.scheduler.newUser(c, number)
		c.useCaches()
		check(c)
	})
	t.Cleanup(func() {
		for _, s := range c.steps {
			if t.Failed() && s.output() != "" {
				t.Logf("output of %s:\n%s", s.dir, s.output())
			}
		}
	})
	return c.problems, c.omitted
}

// part runs check as a subtest: a call to fatalf aborts only check. Afterwards, part runs the cleanup functions that check registered.
func (c *cell) part(name string, check func()) {
	outer, kept := c.context, len(c.cleanups)
	if name != "" {
		c.context += name + ": "
	}
	untilFatal(check)
	for len(c.cleanups) > kept {
		last := c.cleanups[len(c.cleanups)-1]
		c.cleanups = c.cleanups[:len(c.cleanups)-1]
		untilFatal(last)
	}
	c.context = outer
}

// omit records why a check is skipped. The reason is printed with the test results.
func (c *cell) omit(reason string) {
	if !slices.Contains(c.omitted, reason) {
		c.omitted = append(c.omitted, reason)
	}
}

// untilFatal runs f until it returns or calls fatalf.
func untilFatal(f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		f()
	}()
	<-done
}

// cleanup registers f to run at the end of the current subtest (see cell.part).
func (c *cell) cleanup(f func()) { c.cleanups = append(c.cleanups, f) }

// errorf records a failure and lets the test case continue. Failures are reported when the test case finishes.
func (c *cell) errorf(format string, args ...any) {
	c.problems = append(c.problems, c.context+fmt.Sprintf(format, args...))
}

// fatalf records a failure and aborts the current subtest (see cell.part).
func (c *cell) fatalf(format string, args ...any) {
	c.errorf(format, args...)
	runtime.Goexit()
}

func (c *cell) must(err error) {
	if err != nil {
		c.fatalf("%v", err)
	}
}

// await waits until ready returns true. On a timeout, it calls fatalf.
func (c *cell) await(what string, ready func() bool) {
	if !within(bound, ready) {
		c.fatalf("timed out waiting for %s", what)
	}
}

// within polls ready at growing intervals, and reports whether ready returned true within the time limit.
func within(limit time.Duration, ready func() bool) bool {
	for began := time.Now(); !ready(); time.Sleep(min(20*time.Millisecond+time.Since(began)/5, time.Second)) {
		if time.Since(began) > limit {
			return false
		}
	}
	return true
}

// newName returns a unique name for a test resource, such as an image or a file.
func (c *cell) newName(kind string) string {
	c.names++
	return fmt.Sprint(c.name, "-", kind, c.names)
}

// newDir creates a directory in the user's home directory.
func (c *cell) newDir(kind string) string {
	dir := c.user.home + "/" + c.newName(kind)
	c.must(os.Mkdir(dir, 0o755))
	c.must(os.Chown(dir, c.user.id, c.user.id))
	return dir
}

func (c *cell) writeFile(path, text string) { c.must(os.WriteFile(path, []byte(text), 0o644)) }

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// readFile returns a file's content, or "" if the file does not exist.
func readFile(path string) string {
	b, _ := os.ReadFile(path)
	return string(b)
}

// eachHost confines the cell to each of its nodes in turn.
func (c *cell) eachHost() iter.Seq[*lab.Host] {
	return func(yield func(*lab.Host) bool) {
		all := c.hosts
		defer func() { c.hosts = all }()
		for _, h := range all {
			c.hosts = []*lab.Host{h}
			if !yield(h) {
				return
			}
		}
	}
}
