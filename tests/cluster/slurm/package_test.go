package slurm_test

import (
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/internal/site"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

// TestPackage installs the deb on Debian 13 without Go or a checkout. It upgrades and rolls back one node at a time
// under a running job, and removes the package while Slurm still names the hooks.
func TestPackage(t *testing.T) {
	long(t)
	a := newAdmin(t, slurm.Options{Slurm: slurm.Installation{Root: tools.Dir(t, "trixie")}})
	for _, v := range []string{"1.0", "1.1"} {
		args := []string{"VERSION=" + v, "PACKAGE_VERSION=" + v, "ARCH=" + runtime.GOARCH, "PACKAGES=" + a.Dir, "BIN=" + a.Dir + "/muster", "STEP=" + a.Dir + "/step"}
		site.Make(t, append(args, "NFPM="+tools.Dir(t, "nfpm")+"/nfpm", "build", "package")...)
	}
	install := func(version string, hosts ...*lab.Host) {
		t.Helper()
		for _, h := range hosts {
			out := a.sh("dpkg -i "+a.Dir+"/muster_"+version+"_*.deb; muster --version", h)
			if !strings.HasSuffix(out, "muster version "+version+"\n") || strings.Contains(out, "muster: warning") {
				t.Fatalf("%s does not have version %s", h.Name, version)
			}
		}
	}
	checkout, err := filepath.Abs(site.Top)
	a.must(err)
	// dpkg's overrides name accounts that the lab's passwd may lack.
	a.sh("mount -t tmpfs none "+checkout+"; rm -f /var/lib/dpkg/statoverride; ! command -v go", a.Hosts...)
	install("1.0", a.Hosts...)
	a.sh("muster demo", a.Ctl)
	a.reconfigure(a.controller)
	a.sh(a.node, a.Nodes...)
	a.quickStartJobWorks()

	home := a.Users[0].Home
	id, out := a.batch("#SBATCH -N2 --image="+a.image,
		`srun sh -c 'touch started$SLURM_PROCID; until [ -e go ]; do sleep 0.2; done; python3 -c "import numpy; print(numpy.ones(3).sum())"'`,
		"srun echo next step")
	a.sh("cd "+home+"; until [ -e started0 ] && [ -e started1 ]; do sleep 0.1; done", a.Ctl)
	for _, version := range []string{"1.1", "1.0"} {
		for _, h := range a.Hosts {
			install(version, h)
			a.sh(`muster status --json | grep -F '"`+version+`"'`, h)
			a.quickStartJobWorks()
		}
	}
	a.sh("touch "+home+"/go", a.Ctl)
	a.same(a.finished(id, out), "3.0", "3.0", "next step", "next step")
	a.idle()

	a.sh("echo 'from-a-later-version: 1' >>/etc/muster/agent.yaml; systemctl stop muster-agent.service", a.Nodes...)
	a.imageJobDoesNotRun()
	a.idle()
	a.sh("dpkg --purge muster; test ! -e /usr/bin/muster; ! systemctl is-active muster-agent.service", a.Hosts...)
	a.imageJobDoesNotRun()
	a.plainJobWorks()
	a.idle()
}

// TestMakeInstall checks the installed files with the programs that read them.
func TestMakeInstall(t *testing.T) {
	prefix := t.TempDir()
	site.Make(t, "install", "PREFIX="+prefix, "BIN="+binary, "STEP="+plugin+"/step")
	for _, x := range []struct{ program, script, want string }{
		{"sh", "bin/muster --version", "muster version "},
		{"bash", "bash -c '. share/bash-completion/completions/muster; complete -p muster'", "__start_muster"},
		{"groff", "zcat share/man/man1/muster-install-slurm.1.gz | groff -k -man -Tascii -P-cbu", "--purge"},
		{"systemd-analyze", `log=$(systemd-analyze verify --man=no $PWD/lib/systemd/system/* 2>&1) &&
			! echo "$log" | grep 'muster.*Unknown' | grep -v DelegateSubgroup && echo verified`, "verified"},
	} {
		t.Run(x.program, func(t *testing.T) {
			if _, err := exec.LookPath(x.program); err != nil {
				t.Skipf("%s is not installed", x.program)
			}
			cmd := exec.Command("sh", "-c", x.script)
			cmd.Dir = prefix
			if out, err := site.Output(cmd); err != nil || !strings.Contains(out, x.want) {
				t.Errorf("%s: %v, want %q\n%s", x.script, err, x.want, out)
			}
		})
	}
	site.Make(t, "uninstall", "PREFIX="+prefix)
	if out, err := site.Output(exec.Command("find", prefix, "-type", "f")); err != nil || out != "" {
		t.Errorf("left after uninstall: %v\n%s", err, out)
	}
}
