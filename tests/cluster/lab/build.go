package lab

import "github.com/muster-hpc/muster/tests/internal/program"

// Build builds the muster of this module into the file binary, for a test's TestMain.
func Build(binary string) error { return program.Build(binary) }
