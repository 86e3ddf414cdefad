package main

import (
	"strings"
	"testing"
)

func TestHelpShowsAdvancedFlagsOnRequest(t *testing.T) {
	for args, all := range map[string]bool{"help estimate": false, "estimate --help": false, "help --all estimate": true} {
		out, errs, code := inProcess(t, strings.Fields(args)...)
		if code != 0 || !strings.Contains(out, "--link") || strings.Contains(out, "--zstd-size") != all || strings.Contains(out, "help --all") == all {
			t.Errorf("%s: exit code %d:\n%s%s", args, code, out, errs)
		}
	}
}
