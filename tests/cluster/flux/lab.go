// Package flux tests muster under Flux. TestRealFlux and TestFailures run whenever flux is on PATH, and need flux-security
// and flux-pmix too. TestRecordedScenarios and TestFlux replay what flux-core 0.88 gave the hooks, on one node, and start
// tasks with jobhooks/flux/testdata/standin.
//
// [New] starts the real Flux for these tests and for those of other packages.
package flux

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/internal/site"
)

// An Instance is a real Flux instance with a broker on each host of a lab. Rank 0 is on host h0, and jobs run on the other
// hosts. The user flux owns it, and the IMP (Flux's setuid helper) starts jobs and hooks. Close shuts the instance down.
type Instance struct {
	*lab.Lab
	Home string // ada's home directory

	bin string // Flux's bin directory
}

// AsUser returns the beginning of a shell command that runs as a user, in that user's home directory. The users ada and bob
// exist from the start.
func AsUser(name string) string {
	return fmt.Sprintf("cd ~%s; HOME=$PWD setpriv --reuid %[1]s --regid %[1]s --clear-groups ", name)
}

// These are the configurations of the IMP and of job signatures.
const (
	impConf = `[exec]
allowed-users = [ "flux" ]
allowed-shells = [ "%s/flux-shell" ]
`
	signConf = `[sign]
max-ttl = 1209600
default-type = "munge"
allowed-types = [ "munge" ]
`
)

const systemConf = `[bootstrap]
curve_cert = "%[1]s/flux/curve.cert"
default_port = 8050
default_bind = "tcp://eth0:%%p"
default_connect = "tcp://%%h:%%p"
hosts = [ { host = "h[0-%[2]d]" } ]
[access]
allow-guest-user = true
allow-root-owner = true
[exec]
imp = "%[3]s/flux-imp"
[resource]
noverify = true
exclude = "0"
config = [ { hosts = "h[0-%[2]d]", cores = "0-15" } ]
`

// New creates a lab, starts Flux in it with the flux program found on PATH, and waits until all compute nodes are free.
// flux-security must be installed with the same prefix. Each host is isolated (site.Isolate). muster is not
// installed on the hosts yet.
func New(ctx context.Context, o lab.Options) (*Instance, error) {
	program, err := exec.LookPath("flux")
	if err != nil {
		return nil, err
	}
	conf, err := site.Output(exec.Command(program, "config", "builtin", "confdir"))
	if err != nil {
		return nil, fmt.Errorf("flux config builtin: %w: %s", err, conf)
	}
	l, err := lab.New(ctx, o)
	if err != nil {
		return nil, err
	}
	in := &Instance{Lab: l, Home: l.Dir + "/ada", bin: filepath.Dir(program)}
	conf = strings.TrimSpace(conf)
	err = in.prepareHosts(conf)
	if err == nil {
		err = in.startBrokers(conf)
	}
	if err != nil {
		err = fmt.Errorf("%w\n%s", err, in.Logs())
		in.Close()
		return nil, err
	}
	return in, nil
}

// prepareHosts sets up each host: it installs /etc/hosts, creates the accounts, starts MUNGE, and writes Flux's configuration
// below the directory conf.
func (in *Instance) prepareHosts(conf string) error {
	libexec := filepath.Dir(in.bin) + "/libexec/flux"
	hosts := "127.0.0.1 localhost\n"
	for _, h := range in.Hosts {
		hosts += h.IP() + " " + h.Name + "\n"
		if err := site.Isolate(h, "", conf, libexec); err != nil {
			return err
		}
	}
	system := fmt.Appendf(nil, systemConf, in.Dir, len(in.Hosts)-1, libexec)
	err := errors.Join(os.WriteFile(in.Dir+"/hosts", []byte(hosts), 0o644), os.WriteFile(in.Dir+"/system.toml", system, 0o644),
		os.WriteFile(in.Dir+"/imp.toml", fmt.Appendf(nil, impConf, libexec), 0o644), os.WriteFile(in.Dir+"/security.toml", []byte(signConf), 0o644),
		in.AddUser("flux", 4710), in.AddUser("ada", 4711), in.AddUser("bob", 4712))
	if err != nil {
		return err
	}
	return in.onHosts(`cd $LAB; chmod 755 .; install -m 644 hosts /etc; chmod 4755 `+libexec+`/flux-imp
		for part in system imp security; do rm -rf `+conf+`/$part; install -D -m 644 -t `+conf+`/$part/conf.d $part.toml; done
		echo 'shell.options["cpu-affinity"] = "off" -- the nodes claim more cores than they have' >`+conf+`/shell/lua.d/lab.lua
		install -d -o flux /run/flux; install -d -m 1777 /run/scratch; mkdir /run/munge
		mknod -m 666 /run/fuse c 10 229; mount --bind /run/fuse /dev/fuse
		[ -e key ] || head -c 64 /dev/urandom >key
		munged --force --key-file=$LAB/key --log-file=/run/munge/log --seed-file=/run/munge/seed 2>/dev/null`, in.Hosts...)
}

// AddUser creates an account on all hosts. Its home directory has its name, and is in the lab's directory.
func (in *Instance) AddUser(name string, id int) error {
	return in.onHosts(fmt.Sprintf(`echo %s:x:%d:%[2]d::$LAB/%[1]s:/bin/sh >>/etc/passwd; echo %[1]s:x:%[2]d: >>/etc/group
		install -d -o %[2]d -g %[2]d $LAB/%[1]s`, name, id), in.Hosts...)
}

func (in *Instance) startBrokers(conf string) error {
	if err := in.onHosts(AsUser("flux")+"flux keygen curve.cert", in.Hosts[0]); err != nil {
		return err
	}
	broker := AsUser("flux") + "env -u FLUX_URI flux broker --config-path=" + conf + "/system/conf.d -Srundir=/run/flux " +
		"-Slocal-uri=$FLUX_URI -Sbroker.rc2_none=1"
	for _, h := range in.Hosts {
		if err := in.onHosts(broker+" >"+h.Dir+"/broker.log 2>&1 &", h); err != nil {
			return err
		}
	}
	const allFree = `until [ "$(flux getattr size 2>/dev/null)" ] && [ "$(flux resource list -s free -no {nnodes} 2>/dev/null)" = %d ]; do sleep 1; done`
	return in.onHosts(AsUser("flux")+"sh -c '"+fmt.Sprintf(allFree, len(in.Hosts)-1)+"'", in.Hosts[0])
}

// onHosts runs a script as root on each host.
func (in *Instance) onHosts(script string, hosts ...*lab.Host) error {
	for _, h := range hosts {
		out, err := site.Output(in.Command(h, script))
		if err != nil {
			return fmt.Errorf("%s# %s: %w\n%s", h.Name, script, err, out)
		}
	}
	return nil
}

// Command returns a command that runs a script as root. The script can use Flux, and $LAB is the lab's directory.
func (in *Instance) Command(h *lab.Host, script string, args ...string) *exec.Cmd {
	cmd := h.Command("sh", append([]string{"-ec", "umask 022; " + script}, args...)...)
	cmd.Env = in.Env()
	return cmd
}

// Env returns the environment in which commands find the instance.
func (in *Instance) Env() []string {
	return []string{"PATH=" + in.bin + ":/usr/sbin:/usr/bin", "FLUX_URI=local:///run/flux/local", "LANG=C.UTF-8", "LAB=" + in.Dir}
}

// Logs returns the end of each log of each host.
func (in *Instance) Logs() string {
	var b strings.Builder
	paths, _ := filepath.Glob(in.Dir + "/h?/*.log")
	for _, path := range paths {
		log, _ := os.ReadFile(path)
		if len(log) > 0 {
			fmt.Fprintf(&b, "-- %s\n%s\n", path, log[max(0, len(log)-2000):])
		}
	}
	return b.String()
}
