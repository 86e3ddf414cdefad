package main

import (
	"fmt"
	"io"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
)

// allowedSkips are the only reasons for which the full tier may skip a test. Each pattern is matched against the message of t.Skip.
// If unless names a variable, the reason is not allowed while that variable is set.
var allowedSkips = []struct{ pattern, unless, why string }{
	{`MUSTER_LONG=1|make e2e-long`, "MUSTER_LONG", "it takes minutes, and 'make e2e-long' runs it"},
	{`make e2e-kubernetes`, "MUSTER_KUBERNETES", "it needs a cluster, and that target runs it"},
	{`make e2e-kernels`, "MUSTER_KERNELS", "it needs virtual machines, and that target runs it"},
	{`^flux is not on PATH$|^no Slurm with namespace/linux on PATH$`, "", "neither Debian nor conda-forge has that program or release"},
	{`^NOT TESTED: `, "", "the Kubernetes lab lacks a program or a cgroup layout that the set-up cannot provide"},
	{`^these tests run natively here$`, "", "an arm64 machine needs no emulation"},
}

// checkSkips counts a failure for each reason that allowedSkips does not have.
func (n *tally) checkSkips(w io.Writer) {
	for _, reason := range slices.Sorted(maps.Keys(n.skipped)) {
		if !skipAllowed(reason) {
			n.fail(w, fmt.Sprintf("unexpected skip of %s: %s", strings.Join(n.skipped[reason], ", "), reason))
		}
	}
}

func skipAllowed(reason string) bool {
	for _, allowed := range allowedSkips {
		if os.Getenv(allowed.unless) == "" && regexp.MustCompile(allowed.pattern).MatchString(reason) {
			return true
		}
	}
	return false
}
