// Release builds the previous release for the compatibility tests, unless this machine already has it.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/muster-hpc/muster/tests/internal/release"
)

func main() {
	if _, err := release.Build(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}
