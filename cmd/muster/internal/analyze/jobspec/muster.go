package jobspec

import (
	"path"
	"reflect"
	"slices"
	"strings"
	"sync"

	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

// musterSwitches returns the flags that do not take the next word as their value. A test of the commands checks that the list is
// complete.
var musterSwitches = sync.OnceValue(func() []string {
	names := strings.Fields(`entry force help json no-rank pid quiet raw read-only require-lazy squashfs tty writable`)
	for _, s := range config.Settings(new(config.Config)) {
		if s.Value.Kind() == reflect.Bool {
			names = append(names, s.Flag())
		}
	}
	return names
})

const musterShortSwitches = "Fhqt"

// muster adds the image of a muster command, and returns the words that the command may run.
func (r *scriptReader) muster(at place, args []string) (place, []string) {
	rest := skipMusterFlags(args)
	if len(rest) == 0 || !slices.Contains([]string{"run", "exec", "mount", "pull", "stage", "prestage"}, rest[0]) {
		return at, args
	}
	verb, rest := rest[0], skipMusterFlags(rest[1:])
	switch {
	case len(rest) == 0:
	case verb == "pull":
		r.musterPull(at, rest[0], skipMusterFlags(rest[1:]))
	case verb == "stage" || verb == "prestage":
		r.job.skip("Line %d: what 'muster %s' fetches is counted only where a command starts it.", at.line, verb)
	case strings.Contains(rest[0], "$"):
		r.job.skip("Line %d: the image of 'muster %s' is only known at run time, and is not counted.", at.line, verb)
	default:
		s := r.trace(r.imageName(at, normalizeRef(rest[0])))
		r.use(at, s)
		if verb == "mount" {
			r.mountOn(at, skipMusterFlags(rest[1:]), s)
		}
	}
	runsCommand := verb == "run" || verb == "exec"
	if len(rest) == 0 || !runsCommand {
		return at, nil
	}
	at.container = true
	return at, rest[1:]
}

// mountOn lets the directory that args begin with stand for an image, and also the file that --squashfs puts there.
func (r *scriptReader) mountOn(at place, args []string, s source) {
	if len(args) > 0 && !strings.Contains(args[0], unknown) {
		r.write(at, args[0], s)
		r.write(at, path.Join(args[0], "image.sqsh"), s)
	}
}

// musterPull follows "muster pull", which takes its image and its file in either order.
func (r *scriptReader) musterPull(at place, image string, rest []string) {
	file := pulledName(image)
	switch {
	case len(rest) == 0:
	case strings.Contains(rest[0], "://"):
		image, file = rest[0], image
	default:
		file = rest[0]
	}
	r.convert(at, r.imageName(at, normalizeRef(image)), file)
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
