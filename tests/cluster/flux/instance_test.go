package flux

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/site"
)

// An instance is an Instance in a test. muster is installed with 'make install', but not set up.
type instance struct {
	*Instance
	t     *testing.T
	image string // debian-python in the lab's registry
}

func newInstance(t *testing.T) *instance { return newInstanceOf(t, 2) }

func newInstanceOf(t *testing.T, nodes int) *instance {
	_, err := exec.LookPath("flux")
	if err != nil {
		t.Skip("flux is not on PATH")
	}
	in := &instance{t: t}
	in.Instance, err = New(t.Context(), lab.Options{Hosts: 1 + nodes})
	in.must(err)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(in.Logs())
		}
		in.Close()
	})
	layout, err := images.Get("debian-python")
	in.must(err)
	in.image, err = in.Push(t.Context(), "python", layout)
	in.must(err)
	// Flux's plug-in does not use step.
	site.Make(t, "install", "PREFIX=/usr", "DESTDIR="+in.Dir, "BIN="+binary, "STEP=/dev/null")
	in.root("cp -a $LAB/usr /", in.Hosts...)
	return in
}

func (in *instance) must(err error) {
	in.t.Helper()
	if err != nil {
		in.t.Fatal(err)
	}
}

// run runs a script in which $I is the image and $LAB the lab's directory.
func (in *instance) run(h *lab.Host, script string, args ...string) (string, error) {
	cmd := in.Command(h, script, args...)
	cmd.Env = append(cmd.Env, "I="+in.image)
	return site.Output(cmd)
}

// root runs a script that must succeed on each host.
func (in *instance) root(script string, hosts ...*lab.Host) {
	in.t.Helper()
	for _, h := range hosts {
		if out, err := in.run(h, script); err != nil {
			in.t.Fatalf("%s# %s: %v\n%s", h.Name, script, err, out)
		}
	}
}

// lines runs a script as ada. It must succeed and print the wanted lines, in any order, on standard output.
func (in *instance) lines(script string, want ...string) {
	in.t.Helper()
	out, err := in.run(in.Hosts[0], AsUser("ada")+`sh -ec "$0" 2>$LAB/stderr`, script)
	got := strings.FieldsFunc(out, func(r rune) bool { return r == '\n' })
	if slices.Sort(got); err != nil || !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		stderr, _ := os.ReadFile(in.Dir + "/stderr")
		in.t.Errorf("$ %s: %v\ngot  %q\nwant %q\n%s", script, err, got, want, stderr)
	}
}

// refuses submits a job with the given options. It must fail with a message, before any task has run.
func (in *instance) refuses(options, want string) {
	in.t.Helper()
	in.refusesIn("", options, want)
}

// refusesIn is like refuses, inside the instance that the command outer starts.
func (in *instance) refusesIn(outer, options, want string) {
	in.t.Helper()
	out, err := in.run(in.Hosts[0], AsUser("ada")+outer+" flux run "+options+" printf R%sN A") // a broker logs the command line
	if err == nil || !strings.Contains(out, want) || strings.Contains(out, "RAN") {
		in.t.Errorf("flux run %s: %v, want an error with %q\n%s", options, err, want, out)
	}
}

// healthy checks that no node is drained, and that plain jobs run.
func (in *instance) healthy() {
	in.t.Helper()
	in.lines("while flux jobs -An | grep -q .; do sleep 0.2; done; flux resource drain -n; timeout 60 flux run -N2 hostname", "h1", "h2")
}

// part runs a subtest.
func (in *instance) part(name string, test func(in *instance)) bool {
	return in.t.Run(name, func(t *testing.T) {
		sub := *in
		sub.t = t
		test(&sub)
	})
}
