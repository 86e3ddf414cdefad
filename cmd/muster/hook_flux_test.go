package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/tests/images"
)

// A fluxNode is where Flux calls hooks: with the environments that a real one gave them (jobhooks/flux/testdata), and a "flux" that answers from files.
type fluxNode struct {
	*cli
}

func newFluxNode(t *testing.T) fluxNode {
	t.Helper()
	n := fluxNode{newCLI(t, 0, images.RunConfig{})}
	n.write("flux", "#!/bin/sh\necho \"$*\" >> "+n.dir+`/asked
case "$1 $2 $4" in
"job info "*) exec cat `+n.dir+`/"$4" ;;
"getattr rank "*) echo 1 ;;
"job raise "*) ;;
"python -c "*) exec cat `+n.dir+`/journal ;;
*) exit 1 ;;
esac
`)
	if err := os.Chmod(filepath.Join(n.dir, "flux"), 0o755); err != nil {
		t.Fatal(err)
	}
	b, err := os.ReadFile("../../jobhooks/flux/testdata/R.json")
	if err != nil {
		t.Fatal(err)
	}
	n.write("R", strings.ReplaceAll(string(b), `"0-2"`, `"1-3"`)) // this node, rank 1, is the first, who speaks for the job
	return n
}

func (n fluxNode) write(name, text string) {
	n.t.Helper()
	if err := os.WriteFile(filepath.Join(n.dir, name), []byte(text), 0o644); err != nil {
		n.t.Fatal(err)
	}
}

// asks makes the job one that asks for an image, in the words of a jobspec.
func (n fluxNode) asks(muster string) {
	n.t.Helper()
	b, err := os.ReadFile("../../jobhooks/flux/testdata/jobspec.json")
	if err != nil {
		n.t.Fatal(err)
	}
	n.write("jobspec", strings.Replace(string(b), `"duration": 0,`, `"duration": 0, "muster": `+muster+`,`, 1))
	n.write("asked", "")
}

// raised is the exception that a hook has raised on the job.
func (n fluxNode) raised() string {
	b, _ := os.ReadFile(filepath.Join(n.dir, "asked"))
	_, r, _ := strings.Cut(string(b), "job raise ")
	return strings.TrimSpace(r)
}

func (n fluxNode) hook(name string) *exec.Cmd {
	n.t.Helper()
	b, err := os.ReadFile("../../jobhooks/flux/testdata/env-" + name + ".txt")
	if err != nil {
		n.t.Fatal(err)
	}
	cmd := n.command("hook", "flux", name)
	for line := range strings.Lines(string(b)) {
		if strings.HasPrefix(line, "FLUX_JOB_") {
			cmd.Env = append(cmd.Env, strings.TrimSpace(line))
		}
	}
	cmd.Env = append(cmd.Env, "PATH="+n.dir+":/usr/bin:/bin", "MUSTER_HOOKS_JOBS="+filepath.Join(n.dir, "jobs"), "MUSTER_AGENT_SOCKET="+filepath.Join(n.dir, "agent.sock"))
	return cmd
}

// ends runs a hook that must succeed, as all do whose node is not broken: Flux would drain it.
func (n fluxNode) ends(cmd *exec.Cmd) string {
	n.t.Helper()
	var errs bytes.Buffer
	cmd.Stderr = &errs
	if err := cmd.Run(); err != nil {
		n.t.Errorf("%s: %v: %s", strings.Join(cmd.Args, " "), err, errs.String())
	}
	return errs.String()
}

func (n fluxNode) notes() []string {
	notes, _ := filepath.Glob(filepath.Join(n.dir, "jobs", "*"))
	return notes
}

// TestFluxFailures are the rows of what was seen of failing hooks on a real Flux 0.88, with our answer to each.
func TestFluxFailures(t *testing.T) {
	n := newFluxNode(t)

	// "prolog exit 1": the job fails, its node is drained. So an image's fault is raised on the job.
	for _, x := range []struct{ muster, want string }{
		{`{"image": "a$(touch ` + n.dir + `/bad)"}`, "not an image"}, {`{"image": ["x"]}`, "are strings"}, {`"x"`, "are strings"},
	} {
		n.asks(x.muster)
		n.ends(n.hook("prolog"))
		if r := n.raised(); !strings.HasPrefix(r, "--type=muster --severity=0 --message=muster: ") || !strings.HasSuffix(r, " fmMLvsgj") || !strings.Contains(r, x.want) {
			t.Errorf("%s: raised %q", x.muster, r)
		}
		if len(n.notes()) != 2 {
			t.Errorf("%s: the job's shells are told %q", x.muster, n.notes())
		}
		n.ends(n.hook("epilog"))
	}
	if _, err := os.Stat(filepath.Join(n.dir, "bad")); err == nil {
		t.Error("what a user wrote was executed")
	}

	// A node without agent: the job's shells try again, and say why when they give up.
	n.asks(`{"image": "reg.example/app:1"}`)
	if said := n.ends(n.hook("prolog")); n.raised() != "" || !strings.Contains(said, "no agent answers") {
		t.Errorf("raised %q, said %s", n.raised(), said)
	}
	// "epilog exit 3": drained. Ours ends well without an agent too.
	n.ends(n.hook("epilog"))
	if len(n.notes()) != 0 {
		t.Errorf("left behind: %q", n.notes())
	}

	// A Flux of a user's own, who may leave no word for his epilog: it would release nothing.
	n.asks(`{"image": "reg.example/app:1"}`)
	own := fluxNode{&cli{t: t, dir: n.dir, image: n.image, uid: visitor}}
	said := own.ends(own.hook("prolog"))
	if asked, _ := os.ReadFile(filepath.Join(n.dir, "asked")); said != "" || len(asked) != 0 {
		t.Errorf("a user's own prolog: said %q, asked %q", said, asked)
	}

	// An agent that takes questions and never answers.
	l, err := net.Listen("unix", filepath.Join(n.dir, "agent.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	// "prolog hangs": drained after its timeout. Ours has a deadline of its own.
	cmd := n.hook("prolog")
	cmd.Env = append(cmd.Env, "MUSTER_HOOKS_DEADLINE=1s")
	n.ends(cmd)
	if n.raised() != "" {
		t.Errorf("raised %q", n.raised())
	}
	n.ends(n.hook("housekeeping"))

	// "flux cancel during prolog": SIGTERM on every rank. "node dies": nobody hears anything. The epilog, or housekeeping, which knows the job by
	// its number, leaves nothing in both cases.
	for _, x := range []struct {
		signal syscall.Signal
		after  string
	}{{syscall.SIGTERM, "epilog"}, {syscall.SIGKILL, "housekeeping"}} {
		n.write("asked", "")
		cmd := n.hook("prolog")
		cmd.Env = append(cmd.Env, "MUSTER_HOOKS_DEADLINE=10m")
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		for began := time.Now(); len(n.notes()) == 0; time.Sleep(20 * time.Millisecond) {
			if time.Since(began) > 2*time.Minute {
				t.Fatal("the prolog does not begin")
			}
		}
		if err := cmd.Process.Signal(x.signal); err != nil {
			t.Error(err)
		}
		if err := cmd.Wait(); x.signal == syscall.SIGTERM && err != nil || n.raised() != "" {
			t.Errorf("%v: %v, raised %q", x.signal, err, n.raised())
		}
		_ = l.Close() // the agent has gone, too
		n.ends(n.hook(x.after))
		if len(n.notes()) != 0 {
			t.Errorf("%v: left behind: %q", x.signal, n.notes())
		}
		if l, err = net.Listen("unix", filepath.Join(n.dir, "agent.sock")); err != nil {
			t.Fatal(err)
		}
	}
}

// TestFluxStep: what shells hear that have nothing to enter.
func TestFluxStep(t *testing.T) {
	n := newFluxNode(t)
	step := func(jobspec string, env ...string) string {
		t.Helper()
		cmd := n.hook("prolog")
		cmd.Args[len(cmd.Args)-1] = "step"
		cmd.Env = append(cmd.Env, env...)
		cmd.Stdin = strings.NewReader(fmt.Sprintf(`{"jobid":7,"rank":0,"jobspec":%s,"R":{"execution":{"R_lite":[{"rank":"0"}],"nodelist":["node1"]}}}`+"\n", jobspec))
		out, _ := cmd.Output()
		return string(out)
	}
	broker := `{"tasks":[{"command":["flux","broker"]}],"attributes":{"system":{"muster":{"image":"a/b:1","bind":"/x"}}}}`
	if got, want := step(broker), "env MUSTER_JOB=flux-f8\nenv MUSTER_IMAGE=a/b:1\nenv MUSTER_BIND=/x\nenv MUSTER_READY=\nhost an instance\n"; got != want {
		t.Errorf("flux batch: %q, want %q", got, want)
	}
	for _, c := range []struct{ script, options, want string }{
		{"python3 a.py", "", "fail the job has an image"},
		{"flux run python3 a.py", "", "host an instance"},
		{"python3 a.py", `,"host-script":1`, "host an instance"},
	} {
		batch := fmt.Sprintf(`{"tasks":[{"command":["flux","broker"]}],"attributes":{"system":{"files":{"script":{"data":%q}},`+
			`"muster":{"image":"127.0.0.1:1/b:1"%s}}}}`, c.script, c.options)
		if got := step(batch); !strings.Contains(got, c.want) {
			t.Errorf("%+v: %q", c, got)
		}
	}
	if got := step(`{"attributes":{"system":{"muster":{"image":"none"}}}}`, "MUSTER_JOB=flux-f9", "MUSTER_IMAGE=a"); got != "host no image\n" {
		t.Errorf("on the host within: %q", got)
	}
	if got := step(strings.Replace(broker, "a/b:1", "none", 1), "MUSTER_JOB=flux-f9", "MUSTER_IMAGE=a"); got != "env MUSTER_IMAGE=\nhost no image\n" {
		t.Errorf("a nested instance on the host: %q", got)
	}
	if got := step(`{"attributes":{"system":{"muster":{"imgae":"a"}}}}`); got != "fail muster.imgae=\"a\": unknown option\n" {
		t.Errorf("a misspelled option: %q", got)
	}
	if got := step(`{"attributes":{"system":{"muster":{"image":"a b"}}}}`); !strings.HasPrefix(got, "fail not an image") {
		t.Errorf("a wrong image: %q", got)
	}
}

// TestFluxWatch: jobs as the journal has them.
func TestFluxWatch(t *testing.T) {
	n := newFluxNode(t)
	var lines strings.Builder
	for id, muster := range []string{`{"image":"a b"}`, `{}`} {
		line, err := json.Marshal(map[string]any{"jobid": id + 7, "jobspec": json.RawMessage(`{"attributes":{"system":{"muster":` + muster + `}}}`)})
		if err != nil {
			t.Fatal(err)
		}
		lines.Write(append(line, '\n'))
	}
	n.write("journal", lines.String())
	n.write("eventlog", `{"name":"submit"}`)
	cmd := n.hook("prolog")
	cmd.Args[len(cmd.Args)-1] = "watch"
	n.ends(cmd)
	if r := n.raised(); !strings.HasSuffix(r, " f8") || strings.Contains(r, "f9") {
		t.Errorf("raised %q", r)
	}
}

// TestFluxShell runs tasks as flux-shell does, with the plug-in, in an image that a prolog has mounted; and finds in it, as in muster run, a device that
// a CDI specification tells of.
func TestFluxShell(t *testing.T) {
	if testing.Short() {
		t.Skip("needs root and a C compiler")
	}
	n := newFluxNode(t)
	for _, cmd := range []*exec.Cmd{
		exec.Command("make", "-C", "../..", "plugin-flux", "PLUGIN="+n.dir, "FLUX_CFLAGS=-Ijobhooks/flux/testdata/standin"),
		exec.Command("cc", "-D_GNU_SOURCE", "-O2", "-Wall", "-Werror", "-rdynamic", "-o", filepath.Join(n.dir, "shell"), "../../jobhooks/flux/testdata/standin/shell.c"),
	} {
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %v: %s", cmd, err, out)
		}
	}
	root := filepath.Join(n.dir, "root")
	if err := os.Mkdir(root, 0o755); err != nil {
		t.Fatal(err)
	}
	n.ok("mount", n.image, root)
	defer n.ok("umount", root)
	jobs := filepath.Join(n.dir, "jobs")
	if err := os.Mkdir(jobs, 0o755); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"jobs/flux-f8", "jobs/flux-f8.user"} { // as the prolog writes them
		n.write(name, fmt.Sprintf(`{"job":"flux-f8","image":"reg.example/app:1","rootfs":%q}`, root))
	}

	device := "/dev/muster-test" // as vendors' are, in the host's /dev; it is another /dev/null
	_ = os.Remove(device)
	if err := errors.Join(unix.Mknod(device, unix.S_IFCHR|0o666, int(unix.Mkdev(1, 3))), os.Chmod(device, 0o666)); err != nil {
		t.Fatal(err)
	}
	defer os.Remove(device)
	n.write("libfake.so", "a library\n")
	if err := os.Mkdir(filepath.Join(n.dir, "cdi"), 0o755); err != nil {
		t.Fatal(err)
	}
	n.write("cdi/fake.yaml", fmt.Sprintf(`cdiVersion: "0.6.0"
kind: lab.example/fake
containerEdits: {mounts: [{hostPath: %s, containerPath: /srv/script, options: [ro]}]}
devices: [{name: "0", containerEdits: {env: [FAKE_DEVICE=0], deviceNodes: [{path: %s}]}}]
`, filepath.Join(n.dir, "libfake.so"), device))
	entry := []string{"MUSTER_ENTRY_CDI=lab.example/fake=0", "MUSTER_ENTRY_CDI_DIRS=" + filepath.Join(n.dir, "cdi")}
	const seen = "a library\n0\nread-only\n"
	look := []string{"sh", "-c", "echo gone > " + device + " && cat /srv/script && echo $FAKE_DEVICE; echo x 2>/dev/null > /srv/script || echo read-only"}

	visits := &cli{t: t, dir: n.dir, image: n.image, uid: visitor}
	task := func(muster string, command ...string) (string, string) {
		t.Helper()
		n.write("info", `{"jobid":7,"rank":0,"jobspec":{"attributes":{"system":{"muster":{"image":"`+muster+`"}}}},"R":{"execution":{"R_lite":[{"rank":"0"}],"nodelist":["node1"]}}}`)
		cmd := visits.command()
		muster, cmd.Path = cmd.Path, filepath.Join(n.dir, "shell")
		cmd.Args = append([]string{"shell", filepath.Join(n.dir, "flux_muster.so"), filepath.Join(n.dir, "info")}, command...)
		cmd.Env = append(append(cmd.Env, "CONF_muster="+muster, "MUSTER_HOOKS_JOBS="+jobs, "MUSTER_AGENT_SOCKET="+filepath.Join(n.dir, "none")), entry...)
		var errs bytes.Buffer
		cmd.Stderr = &errs
		out, _ := cmd.Output()
		return string(out), errs.String()
	}
	const who = "id -u; echo $MUSTER_JOB; ls -d /srv; grep NoNewPrivs /proc/self/status"
	if out, errs := task("reg.example/app:1", "sh", "-c", who); out != strings.Repeat("4243\nflux-f8\n/srv\nNoNewPrivs:\t1\n", 2) {
		t.Errorf("tasks: %q, %s", out, errs)
	}
	if out, errs := task("reg.example/app:1", look...); out != strings.Repeat(seen, 2) {
		t.Errorf("device and library in tasks: %q, %s", out, errs)
	}
	if out, errs := task("none", "sh", "-c", "ls "+root); !strings.Contains(out, "srv") {
		t.Errorf("on the host: %q, %s", out, errs)
	}
	entry = append(entry, "MUSTER_HOOKS_PATIENCE=1s") // nobody starts an agent here
	if out, errs := task("reg.example/other:1", "sh", "-c", "echo outside"); out != "" || !strings.Contains(errs, "no agent answers") {
		t.Errorf("an image that cannot be had: %q, %s", out, errs)
	}

	store := filepath.Join(n.dir, "visitors")
	if err := errors.Join(os.Mkdir(store, 0o755), os.Chown(store, visitor, visitor)); err != nil {
		t.Fatal(err)
	}
	cmd := visits.command(append([]string{"run", "--entry", "--runtime", "builtin", n.image}, look...)...)
	cmd.Env = append(append(cmd.Env, "MUSTER_STORE_DIR="+store), entry...)
	var errs bytes.Buffer
	cmd.Stderr = &errs
	if out, err := cmd.Output(); string(out) != seen {
		t.Errorf("device and library in muster run: %q, %v, %s", out, err, errs.String())
	}
}
