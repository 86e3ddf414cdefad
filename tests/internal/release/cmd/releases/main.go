// Releases builds the released commits for the compatibility tests, unless this machine already has them.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/muster-hpc/muster/tests/internal/release"
)

func main() {
	if err := release.BuildAll(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, "releases:", err)
		os.Exit(1)
	}
}
