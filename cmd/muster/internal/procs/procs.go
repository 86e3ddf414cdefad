// Package procs lets every muster process begin with few threads, and without the job's runtime settings.
//
// Initializing the program's packages causes a garbage collection, which starts a thread for every fourth CPU of the node.
// Threads never exit, and helper processes have no use for them. So this package lowers GOMAXPROCS first: Go initializes
// it before the large packages, because it imports so little.
package procs

import (
	"math"
	"os"
	"runtime"
	"strings"

	"github.com/muster-hpc/muster/internal/cores"
	"github.com/muster-hpc/muster/internal/jobenv"
)

// Few is the GOMAXPROCS of a process that mostly waits.
const Few = 2

// atStart is the GOMAXPROCS that the process was started with.
var atStart = runtime.GOMAXPROCS(min(Few, runtime.GOMAXPROCS(0)))

func init() {
	// Services keep their environment, because the administrator has set it for muster.
	if name := commandName(os.Args[min(1, len(os.Args)):]); name != "agent" && name != "kubernetes" {
		jobenv.Isolate()
	}
}

// commandName returns the first argument that is neither a global flag nor its value.
func commandName(args []string) string {
	isValue := false
	for _, arg := range args {
		if !isValue && !strings.HasPrefix(arg, "-") {
			return arg
		}
		isValue = !isValue && strings.HasPrefix(arg, "--") && arg != "--quiet" && !strings.Contains(arg, "=")
	}
	return ""
}

// All tells Restore not to limit the number of CPUs.
const All = math.MaxInt

// Restore sets GOMAXPROCS back to its initial value, capped by the argument and by the process's thread limit.
func Restore(most int) {
	if os.Getenv("GOMAXPROCS") == "" {
		cores.UseDefault(most)
		return
	}
	runtime.GOMAXPROCS(cores.WithinThreadLimit(min(atStart, most)))
}
