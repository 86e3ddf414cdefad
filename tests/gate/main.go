// Gate runs the tests in a fixed environment, and fails if they skip something or leave something behind.
//
//	go run ./tests/gate -short              the short tier
//	go run ./tests/gate [-stages a,b]       the full tier, or some of its stages
//	go run ./tests/gate -changed REVISION   the packages of the full tier that a change can affect
//	go run ./tests/gate PACKAGES…           those packages
//
// The algorithm:
//
//  1. Build the test binaries, and muster if a test runs it, into build/tests. Only outdated ones are linked again.
//  2. Run each test binary with an empty temporary directory and, as root, in its own mount namespace. Packages that mostly
//     wait run beside those that compute.
//  3. After each package, look for a mount, a process that has the directory in its environment, or a file in the directory.
//     After the last one, look for a new file called muster… in /tmp, /var/tmp, /dev/shm or /run. Each is a failure.
//  4. In the full tier, count a skipped test as failed unless skips.go allows it.
//  5. Print each stage's times, the skipped tests by reason and the failures, and "N passed, N failed, N skipped" as the last line.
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
	"syscall"
	"time"
)

const module = "github.com/muster-hpc/muster/"

type options struct {
	short, afterShort, race, buildOnly bool
	stages, changed, run, missing      string
	timeout                            time.Duration
	deadline                           time.Time
	patterns                           []string
}

func main() {
	var o options
	flag.BoolVar(&o.short, "short", false, "run the short tier")
	flag.BoolVar(&o.afterShort, "after-short", false, "leave out the tests that the short tier has just passed, on the same source")
	flag.BoolVar(&o.race, "race", false, "build the tests with the race detector")
	flag.BoolVar(&o.buildOnly, "build", false, "only build the tests")
	flag.StringVar(&o.stages, "stages", "", "only these stages, separated by commas or spaces: "+strings.Join(stageNames(), ", "))
	flag.StringVar(&o.changed, "changed", "", "only the packages that the changes since this `revision` can affect")
	flag.StringVar(&o.missing, "missing", "", "leave out the short tier's real tests, because this machine lacks this `requirement`")
	flag.StringVar(&o.run, "run", "", "only tests that match this expression")
	flag.DurationVar(&o.timeout, "timeout", time.Hour, "longest time for the tests of one package, which shares the cores with others")
	flag.TextVar(&o.deadline, "deadline", time.Time{}, "`time` (RFC 3339) at which packages that are still running time out")
	flag.Parse()
	o.patterns = flag.Args()
	syscall.Umask(0o022)
	if err := gate(o); err != nil {
		if !errors.Is(err, errFailed) {
			fmt.Fprintln(os.Stderr, "gate:", err)
		}
		os.Exit(1)
	}
}

// errFailed means that the summary has been printed, and has a failure or no passed test.
var errFailed = errors.New("tests failed")

func gate(o options) error {
	packages, err := selectPackages(o)
	if err != nil {
		return err
	}
	if len(packages) == 0 && o.changed != "" {
		fmt.Println("no test is affected by the changes since", o.changed)
		return nil
	}
	if os.Geteuid() != 0 {
		o.missing = "root"
	}
	jobs, err := plan(o, packages)
	if err != nil {
		return err
	}
	times := newTimes()
	built := newBinaries(o.race)
	if err := times.measure("build", func() error { return built.build(jobs) }); err != nil || o.buildOnly {
		return err
	}
	env, err := newEnvironment(built, !o.short)
	if err != nil {
		return err
	}
	before := elsewhere()
	count := runJobs(jobs, runner{binaries: built, env: env.variables, timeout: o.timeout, deadline: o.deadline, times: times}.run)
	if err := env.close(); err != nil {
		count.fail(os.Stdout, "left behind: "+err.Error())
	}
	for _, file := range leftElsewhere(before) {
		count.fail(os.Stdout, "left behind: file "+file)
	}
	if o.short {
		count.checkRoutes(os.Stdout, o.missing)
		if err := savePassed(passedFile, count.passedWhole()); err != nil {
			return err
		}
	} else {
		count.checkSkips(os.Stdout)
	}
	times.print(os.Stdout)
	count.summarize(os.Stdout)
	if count.failed > 0 || count.passed == 0 && o.changed == "" { // a change may affect only tests of the longer suites
		return errFailed
	}
	return nil
}

// plan returns the jobs of the tier that the options select.
func plan(o options, packages []goPackage) ([]job, error) {
	if o.short {
		return shortTier(packages, o.missing == ""), nil
	}
	var passed map[string][]string
	if o.afterShort && len(optionalDirs(os.Getenv("PATH"))) == 0 { // the short tier has not used the optional programs
		var err error
		if passed, err = takePassed(passedFile); err != nil {
			return nil, fmt.Errorf("run 'make test' first: %w", err)
		}
	}
	return fullTier(packages, o.run, passed), nil
}
