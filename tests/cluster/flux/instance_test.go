package flux

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/site"
)

// An instance is a real Flux with a broker on each host of a lab: rank 0 on h0, and jobs on the others. It has no IMP, so
// an ordinary user, ada, owns it and runs the hooks. muster is installed with 'make install', but not set up.
type instance struct {
	*lab.Lab
	t          *testing.T
	bin, image string // Flux's bin directory, and debian-python in the lab's registry
}

const systemConf = `[bootstrap]
curve_cert = "%[1]s/home/curve.cert"
default_port = 8050
default_bind = "tcp://eth0:%%p"
default_connect = "tcp://%%h:%%p"
hosts = [ { host = "h[0-%[2]d]" } ]
[access]
allow-guest-user = true
allow-root-owner = true
[resource]
noverify = true
exclude = "0"
config = [ { hosts = "h[0-%[2]d]", cores = "0-15" } ]
`

func newInstance(t *testing.T) *instance { return newInstanceOf(t, 2) }

func newInstanceOf(t *testing.T, nodes int) *instance {
	program, err := exec.LookPath("flux")
	if err != nil {
		t.Skip("flux is not on PATH")
	}
	in := &instance{t: t, bin: filepath.Dir(program)}
	conf, err := site.Output(exec.Command(program, "config", "builtin", "confdir"))
	in.must(err)
	conf = strings.TrimSpace(conf)
	in.Lab, err = lab.New(t.Context(), lab.Options{Hosts: 1 + nodes})
	in.must(err)
	t.Cleanup(func() {
		logs, _ := filepath.Glob(in.Dir + "/h?/*.log")
		for _, path := range logs {
			if log, _ := os.ReadFile(path); t.Failed() && len(log) > 0 {
				t.Logf("-- %s\n%s", path, log[max(0, len(log)-2000):])
			}
		}
		in.Close()
	})
	layout, err := images.Get("debian-python")
	in.must(err)
	in.image, err = in.Push(t.Context(), "python", layout)
	in.must(err)
	// Flux's plug-in does not use step.
	site.Make(t, "install", "PREFIX=/usr", "DESTDIR="+in.Dir, "BIN="+binary, "STEP=/dev/null")

	hosts := "127.0.0.1 localhost\n"
	for _, h := range in.Hosts {
		hosts += h.IP() + " " + h.Name + "\n"
		in.must(site.Isolate(h, "", conf))
	}
	in.must(os.WriteFile(in.Dir+"/hosts", []byte(hosts), 0o644))
	in.must(os.WriteFile(in.Dir+"/system.toml", fmt.Appendf(nil, systemConf, in.Dir, nodes), 0o644))
	in.root(`cd $LAB; chmod 755 .; cp -a usr /; install -m 644 hosts /etc
		rm -rf `+conf+`/system; install -D -m 644 -t `+conf+`/system/conf.d system.toml
		echo ada:x:4711:4711::$LAB/home:/bin/sh >>/etc/passwd; echo ada:x:4711: >>/etc/group
		install -d -o ada home /run/flux /run/scratch; mkdir /run/munge
		mknod -m 666 /run/fuse c 10 229; mount --bind /run/fuse /dev/fuse
		[ -e key ] || head -c 64 /dev/urandom >key
		munged --force --key-file=$LAB/key --log-file=/run/munge/log --seed-file=/run/munge/seed 2>/dev/null`, in.Hosts...)
	in.lines("flux keygen curve.cert")
	for _, h := range in.Hosts {
		in.root(asAda+"env -u FLUX_URI flux broker --config-path="+conf+"/system/conf.d -Srundir=/run/flux "+
			"-Slocal-uri=$FLUX_URI -Sbroker.rc2_none=1 >"+h.Dir+"/broker.log 2>&1 &", h)
	}
	in.lines(`until [ "$(flux getattr size 2>/dev/null)" ] && [ "$(flux resource list -s free -no '{nnodes}' 2>/dev/null)" = ` + fmt.Sprint(nodes) + ` ]; do sleep 1; done`)
	return in
}

func (in *instance) must(err error) {
	in.t.Helper()
	if err != nil {
		in.t.Fatal(err)
	}
}

const asAda = "cd $LAB/home; HOME=$LAB/home setpriv --reuid ada --regid ada --clear-groups "

// run runs a script in which $I is the image and $LAB the lab's directory.
func (in *instance) run(h *lab.Host, script string, args ...string) (string, error) {
	cmd := h.Command("sh", append([]string{"-ec", "umask 022; " + script}, args...)...)
	cmd.Env = []string{"PATH=" + in.bin + ":/usr/sbin:/usr/bin", "FLUX_URI=local:///run/flux/local", "LANG=C.UTF-8", "I=" + in.image, "LAB=" + in.Dir}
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
	out, err := in.run(in.Hosts[0], asAda+`sh -ec "$0" 2>$LAB/stderr`, script)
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
	out, err := in.run(in.Hosts[0], asAda+outer+" flux run "+options+" printf R%sN A") // a broker logs the command line
	if err == nil || !strings.Contains(out, want) || strings.Contains(out, "RAN") {
		in.t.Errorf("flux run %s: %v, want an error with %q\n%s", options, err, want, out)
	}
}

// healthy checks that no node is drained, and that plain jobs run.
func (in *instance) healthy() {
	in.t.Helper()
	in.lines("flux queue idle >&2; flux resource drain -n; timeout 60 flux run -N2 hostname", "h1", "h2")
}

// part runs a subtest.
func (in *instance) part(name string, test func(in *instance)) bool {
	return in.t.Run(name, func(t *testing.T) {
		sub := *in
		sub.t = t
		test(&sub)
	})
}
