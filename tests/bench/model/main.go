// Command model measures how fast model weights reach the nodes of a job. Each scenario has a file of its own, and
// measures its baseline in the same run.
package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	benchlab "github.com/muster-hpc/muster/tests/bench/lab"
	"github.com/muster-hpc/muster/tests/bench/report"
)

// scenarios are run in the order of their names.
var scenarios = map[string]func(context.Context, options) ([]report.Row, error){
	"capped":   capped,
	"complete": complete,
	"shared":   sharedFileSystem,
	"size":     tenTimes,
}

// options are the flags that concern the scenarios.
type options struct {
	muster   string  // an absolute path
	bytes    int64   // of the model
	slowdown float64 // divides the rates of the stages and the file system
}

func main() {
	names := strings.Join(slices.Sorted(maps.Keys(scenarios)), ",")
	only := flag.String("only", names, "scenarios to run")
	muster := flag.String("muster", "build/muster", "binary to measure")
	megabytes := flag.Int64("size", 4000, "size of the model, MB")
	slowdown := flag.Float64("slowdown", 1, "divides the rate limits, so that this machine's cores are not the bottleneck")
	flag.Parse()
	benchlab.KeepNoIndexes()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, *only, options{*muster, *megabytes * 1e6, *slowdown}); err != nil {
		fmt.Fprintln(os.Stderr, "bench-model:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, only string, o options) (err error) {
	o.muster, err = filepath.Abs(o.muster)
	if err != nil {
		return err
	}
	var rows []report.Row
	for name := range strings.SplitSeq(only, ",") {
		if scenarios[name] == nil {
			return fmt.Errorf("no scenario %q; see -help", name)
		}
		more, err := scenarios[name](ctx, o)
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		rows = append(rows, more...)
	}
	_, err = report.Write(os.Stdout, "model", rows)
	return err
}
