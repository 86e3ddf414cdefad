package jobenv

import (
	"slices"
	"strings"
	"testing"
)

func TestWhatMusterKeeps(t *testing.T) {
	for variable, want := range map[string]string{
		"LD_PRELOAD=a.so": "", "GOGC=off": "", "GOMAXPROCS=100000": "", "LC_ALL=xx": "",
		"GOMAXPROCS=128": "GOMAXPROCS=128", "LANGCHAIN=1": "LANGCHAIN=1",
		"GOMEMLIMIT=64MiB": "", "GOMEMLIMIT=2GiB": "GOMEMLIMIT=2GiB", "GODEBUG=fips140=on": "GODEBUG=fips140=on",
		"GODEBUG=gctrace=1,cpu.sha=off": "GODEBUG=cpu.sha=off",
	} {
		if got := own(variable); got != want {
			t.Errorf("%s: %q, want %q", variable, got, want)
		}
	}
}

func TestOnlyHelpersOfModulesGetTheJobsLibraries(t *testing.T) {
	for path, want := range map[string]string{
		"/usr/bin/crun": "PATH=/usr/bin:/bin:/usr/sbin:/sbin:/opt/bin",
		"/opt/bin/crun": "LD_LIBRARY_PATH=/opt/lib PATH=/opt/bin:/usr/bin:/bin:/usr/sbin:/sbin",
	} {
		if got := strings.Join(For(path, []string{"PATH=/opt/bin", "LD_LIBRARY_PATH=/opt/lib"}), " "); got != want {
			t.Errorf("%s: %q, want %q", path, got, want)
		}
	}
}

// Hiding can be undone, and hiding twice changes nothing, so Isolate does not loop.
func FuzzHide(f *testing.F) {
	for _, seed := range []string{"GODEBUG=a=1,cpu.sha=off,", "GODEBUG=", "LD_PRELOAD=", "A=b=c"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, variable string) {
		if !strings.Contains(variable, "=") || strings.HasPrefix(variable, hiddenPrefix) {
			return
		}
		env := hide([]string{variable})
		if !slices.Equal(hide(env), env) || !slices.Equal(restore(env), []string{variable}) {
			t.Errorf("%q becomes %q, and then %q", variable, env, restore(env))
		}
	})
}
