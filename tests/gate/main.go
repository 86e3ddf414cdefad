// Gate runs go test and answers for what the tests leave behind.
//
//	go run ./tests/gate [-short] [-race] [-race-for PACKAGES] [-timeout D] PACKAGES…
//
// With -short it runs the short tier: the packages' short tests, and one real test for each route.
//
// The algorithm:
//
//  1. Make an empty directory and give it to the tests as TMPDIR.
//  2. Run go test -json in stages, those with whole clusters last; print the output of tests that fail and one line for each package.
//  3. Look for what is left: a mount beneath the directory or of muster's, a process that carries the
//     directory in its environment, a file in the directory, or one called muster… in /tmp, /var/tmp,
//     /dev/shm or /run that was not there before. Each is a failure, named with what it takes to find
//     the test that left it. Then clean up.
//  4. List the skipped tests by reason, repeat the failures, and print "N passed, N failed, N skipped" as the last line.
//
// A process that clears its environment and is not in the directory's mounts is not found; every
// process that muster starts on its own behalf keeps TMPDIR.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"
)

const module = "github.com/muster-hpc/muster/"

// raceFlags leave the compression libraries uninstrumented: their inner loops would take most of the time.
var raceFlags = []string{"-race", "-gcflags=github.com/klauspost/compress/...=-race=false", "-gcflags=compress/...=-race=false"}

// light is in the environment of the run for -race-for. Tests that move much data, which the race detector makes slow, skip
// it, and then run without the detector.
const light = "MUSTER_LIGHT=1"

func main() {
	short := flag.Bool("short", false, "run the short tier")
	race := flag.Bool("race", false, "build the tests with the race detector")
	timeout := flag.Duration("timeout", 30*time.Minute, "longest time for the tests of one package")
	run := flag.String("run", "", "only tests that match this expression")
	withRace := flag.String("race-for", "", "packages to test with the race detector, as far as they do not skip tests for "+light)
	flag.Parse()
	// Without -count, go test records every file that a test opens and hashes it afterwards.
	args := []string{"test", "-json", "-count=1", "-vet=off", "-timeout", timeout.String()}
	if *race {
		args = append(args, raceFlags...)
	}
	if *run != "" {
		args = append(args, "-run", *run)
	}
	if *short {
		root := os.Geteuid() == 0
		os.Exit(gate(*timeout, func(n *tally) { n.checkRoutes(os.Stdout, root) }, shortTier(args, flag.Args(), root)))
	}
	packages, err := listPackages(flag.Args())
	raced, racedErr := listPackages(strings.Fields(*withRace))
	if err := errors.Join(err, racedErr); err != nil {
		fmt.Fprintln(os.Stderr, "gate:", err)
		os.Exit(1)
	}
	os.Exit(gate(*timeout, func(*tally) {}, fullTier(args, packages, raced)))
}

// gate runs the stages one after the other, and says how it went. check may add to the results.
func gate(timeout time.Duration, check func(*tally), stages []stage) int {
	dir, err := os.MkdirTemp("", "muster-gate-")
	if err != nil {
		fmt.Fprintln(os.Stderr, "gate:", err)
		return 1
	}
	// Tests that give up their privileges must reach files that they make in here.
	if err := os.Chmod(dir, 0o755); err != nil {
		fmt.Fprintln(os.Stderr, "gate:", err)
		return 1
	}
	before, files := musterMounts(dir), elsewhere()

	count := newTally()
	for _, runs := range stages {
		sideBySide(dir, runs(count), timeout, count)
	}
	check(count)
	for _, l := range leftovers(dir, before, files) {
		fmt.Println("FAIL left behind:", l)
		count.failed++
	}
	if err := os.RemoveAll(dir); err != nil {
		fmt.Println("FAIL left behind:", err)
		count.failed++
	}
	count.summarize(os.Stdout)
	if count.failed > 0 || count.passed == 0 {
		return 1
	}
	return 0
}
