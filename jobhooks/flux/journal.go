package flux

import _ "embed"

// Journal is a program for "flux python -c" that prints one line for each job as it is submitted. For a job with muster's options,
// it prints two more lines, with "event" set to "alloc" and "clean". ParseShell reads these lines. Flux's job manager sends the
// underlying events only to the instance owner.
//
//go:embed journal.py
var Journal string
