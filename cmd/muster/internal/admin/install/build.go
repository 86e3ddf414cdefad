package install

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/jobhooks"
)

// compile builds one of the embedded C files and returns the result. It honours CC, CPPFLAGS, CFLAGS and LDFLAGS.
func compile(ctx context.Context, source string, flags ...string) (string, error) {
	dir, err := os.MkdirTemp("", "muster-build-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	if err := os.CopyFS(dir, jobhooks.Source); err != nil {
		return "", err
	}
	out := filepath.Join(dir, "out")
	run := func(extra ...string) error {
		command := slices.Concat(
			strings.Fields(cmp.Or(strings.TrimSpace(os.Getenv("CC")), "cc")),
			[]string{"-D_GNU_SOURCE", "-O2", "-s"}, extra,
			strings.Fields(os.Getenv("CPPFLAGS")+" "+os.Getenv("CFLAGS")+" "+os.Getenv("LDFLAGS")),
			flags, []string{"-o", out, filepath.Join(dir, source)},
		)
		_, err := Run(ctx, nil, command[0], command[1:]...)
		return err
	}
	// Without the directory's name in it, a rebuild gives the same file. GCC has this option from version 8.
	if run("-ffile-prefix-map="+dir+"=jobhooks") != nil {
		if err := run(); err != nil {
			return "", err
		}
	}
	return ReadOptional(out)
}

// Build says where the compiled parts come from.
type Build struct {
	Version int    `json:"version"`          // of the record; none is 1
	Prefix  string `json:"prefix,omitempty"` // of the scheduler's installation; empty: detect
	From    string `json:"-"`                // directory of prebuilt files; empty: compile
}

// obtain returns the file name from b.From, or compiles source. A node that cannot compile uses the file beside the
// muster program, or keeps the one at installed.
func (b Build) obtain(ctx context.Context, c *Change, name, installed, source string, flags ...string) (text string, err error) {
	fallbacks := []string{installed}
	if b.From != "" {
		var data []byte
		data, err = os.ReadFile(filepath.Join(b.From, name))
		text = string(data)
	} else {
		text, err = compile(ctx, source, flags...)
		if exe, err := os.Executable(); err == nil {
			fallbacks = []string{filepath.Join(filepath.Dir(exe), name), installed}
		}
	}
	if err == nil {
		return text, nil
	}
	for _, path := range fallbacks {
		if text, _ := ReadOptional(path); text != "" {
			c.Note("using the existing %s, which may be out of date: %v", path, err)
			return text, nil
		}
	}
	return "", err
}

// pluginFlags are the compiler flags for a plug-in of the scheduler under prefix.
func pluginFlags(prefix string) []string {
	return []string{"-shared", "-fPIC", "-I" + filepath.Join(cmp.Or(prefix, "/usr"), "include")}
}
