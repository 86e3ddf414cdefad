package jobspec

import (
	"reflect"
	"slices"
	"strings"
	"sync"

	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

// musterSwitches returns the flags of "muster run" that do not take the next word as their value. A test of that command checks that the
// list is complete.
var musterSwitches = sync.OnceValue(func() []string {
	names := strings.Fields(`entry help no-rank quiet read-only require-lazy tty`)
	for _, s := range config.Settings(new(config.Config)) {
		if s.Value.Kind() == reflect.Bool {
			names = append(names, s.Flag())
		}
	}
	return names
})

const musterShortSwitches = "hqt"

// muster parses the arguments of a muster command. For "muster run", it adds the image and returns the words after the image.
func (r *scriptReader) muster(at place, args []string) (place, []string) {
	rest := skipMusterFlags(args)
	if len(rest) == 0 || rest[0] != "run" {
		return at, args
	}
	rest = skipMusterFlags(rest[1:])
	if len(rest) == 0 {
		return at, nil
	}
	if strings.Contains(rest[0], "$") {
		r.job.skip("Line %d: the image of 'muster run' is only known at run time, and is not counted.", at.line)
	} else {
		r.use(at, r.trace(r.imageName(at, normalizeRef(rest[0]))))
	}
	at.container = true
	return at, rest[1:]
}

func skipMusterFlags(args []string) []string {
	for len(args) > 0 && strings.HasPrefix(args[0], "-") {
		flag := args[0]
		args = args[1:]
		if flag == "--" {
			break
		}
		takesNext := len(strings.TrimLeft(flag[1:], musterShortSwitches)) == 1
		if name, isLong := strings.CutPrefix(flag, "--"); isLong {
			takesNext = !strings.Contains(name, "=") && !slices.Contains(musterSwitches(), name)
		}
		if takesNext && len(args) > 0 {
			args = args[1:]
		}
	}
	return args
}
