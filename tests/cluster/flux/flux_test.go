package flux

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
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
	"github.com/muster-hpc/muster/tests/internal/program"
	"github.com/muster-hpc/muster/tests/registry"
)

// binary is the muster under test, and built a directory with the plug-in and the shell.
var binary, built string

func TestMain(m *testing.M) { os.Exit(run(m)) }

// long says that what takes minutes on a busy machine is wanted too: make e2e-long. What needs no agent is tested in cmd/muster always.
var long = os.Getenv("MUSTER_LONG") != ""

func run(m *testing.M) int {
	flag.Parse()
	if testing.Short() {
		fmt.Println("skipped: needs root and Flux")
		return 0
	}
	dir, err := os.MkdirTemp("", "muster-flux-")
	if err == nil {
		err = os.Chmod(dir, 0o755) // users run what is in it
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	binary, built = filepath.Join(dir, "muster"), filepath.Join(dir, "built")
	if err := program.Install(binary); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	for _, cmd := range []*exec.Cmd{
		exec.Command("make", "-C", "../../..", "plugin-flux", "PLUGIN="+built, "FLUX_CFLAGS=-Ijobhooks/flux/testdata/standin"),
		exec.Command("cc", "-D_GNU_SOURCE", "-O2", "-Wall", "-Werror", "-rdynamic", "-o", filepath.Join(dir, "shell"), "../../../jobhooks/flux/testdata/standin/shell.c"),
	} {
		if out, err := cmd.CombinedOutput(); err != nil {
			fmt.Fprintf(os.Stderr, "%v: %v\n%s", cmd, err, out)
			return 1
		}
	}
	return m.Run()
}

// user is whom jobs run as: nobody, as every host has him.
const user = 65534

// A node is a host of a Flux.
type node struct {
	t      *testing.T
	dir    string
	image  string // in the registry
	layout string // and on disk
	reg    *registry.Proxy
	agent  *exec.Cmd
	over   chan struct{}
}

func newNode(t *testing.T) *node {
	t.Helper()
	if err := os.Chmod("/dev/fuse", 0o666); err != nil { // as real hosts have it
		t.Fatal(err)
	}
	n := &node{t: t, dir: t.TempDir()}
	for d := n.dir; len(d) > len(os.TempDir()); d = filepath.Dir(d) {
		if err := os.Chmod(d, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	h, err := registry.NewHandler(n.path("registry"), registry.Options{})
	if err != nil {
		t.Fatal(err)
	}
	if n.reg, err = registry.StartProxy(h); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { n.reg.Close() })
	for _, d := range []string{"etc/flux", "answers", "prefix/bin", "prefix/libexec/flux/cmd", "home"} {
		if err := os.MkdirAll(n.path(d), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	n.write("agent.yaml", fmt.Sprintf(`store: {dir: %q}
agent: {registry-networks: [127.0.0.0/8], name: node1, socket: %q, mounts: %q}
network: {control: 127.0.0.1, port: %s, gossip-port: %s}
cluster: {keys: %q}
hooks: {jobs: %q, containers: %q, deadline: 60s, patience: 60s}
entry: {cdi: ["lab.example/fake=0"], cdi-dirs: [%q]}
`, n.path("store"), n.path("agent.sock"), n.path("mounts"), freePort(t), freePort(t), n.path("cluster/hosts/node1"), n.path("jobs"), n.path("home"), n.path("cdi")))
	n.muster("agent", "init", n.path("cluster"), "--hosts", "node1")
	n.write("prefix/bin/flux", "#!/bin/sh\n# Answers as flux-core 0.88 does, from files.\necho \"$*\" >> "+n.path("answers/asked")+`
case "$1 $2 $4" in
"job info "*) exec cat `+n.path("answers")+`/"$4" ;;
"getattr rank "*) echo 0 ;;
"job raise "*) exit 0 ;;
"python -c "*) exec cat `+n.path("answers/journal")+` ;;
*) echo "flux: $*: unknown" >&2; exit 1 ;;
esac
`)
	if err := os.Chmod(n.path("prefix/bin/flux"), 0o755); err != nil {
		t.Fatal(err)
	}
	n.write("answers/R", `{"version":1,"execution":{"R_lite":[{"rank":"0","children":{"core":"0"}}],"starttime":1,"expiration":0,"nslots":1,"nodelist":["node1"]}}`)
	if err := os.Chown(n.path("home"), user, user); err != nil {
		t.Fatal(err)
	}
	n.install()
	n.startAgent()
	t.Cleanup(n.stopAgent)
	return n
}

func (n *node) pushPython() {
	var err error
	n.image = n.reg.Addr + "/python:latest"
	n.layout, err = images.Get("debian-python")
	if err == nil {
		_, err = registry.Push(n.t.Context(), n.image, n.layout, "")
	}
	if err != nil {
		n.t.Fatal(err)
	}
}

func (n *node) path(name string) string { return filepath.Join(n.dir, name) }

func (n *node) write(name, text string) {
	n.t.Helper()
	if err := os.MkdirAll(filepath.Dir(n.path(name)), 0o755); err != nil {
		n.t.Fatal(err)
	}
	if err := os.WriteFile(n.path(name), []byte(text), 0o644); err != nil {
		n.t.Fatal(err)
	}
}

func (n *node) read(name string) string {
	b, _ := os.ReadFile(n.path(name))
	return string(b)
}

func freePort(t *testing.T) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	return port
}

func (n *node) muster(args ...string) string {
	n.t.Helper()
	out, err := exec.Command(binary, append([]string{"--config", n.path("agent.yaml")}, args...)...).CombinedOutput()
	if err != nil {
		n.t.Fatalf("muster %q: %v: %s", args, err, out)
	}
	return string(out)
}

func (n *node) install(more ...string) string {
	n.t.Helper()
	return n.muster(append([]string{"install", "flux", "--conf", n.path("etc/flux"), "--hooks", n.path("hooks"), "--plugin", n.path("flux_muster.so"), "--from", built}, more...)...)
}

func (n *node) startAgent() { n.startAgentAs(func(c *exec.Cmd) *exec.Cmd { return c }) }

func (n *node) startAgentAs(wrap func(*exec.Cmd) *exec.Cmd) {
	n.t.Helper()
	log, err := os.OpenFile(n.path("agent.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		n.t.Fatal(err)
	}
	defer log.Close()
	n.agent, n.over = wrap(exec.Command(binary, "--config", n.path("agent.yaml"), "agent")), make(chan struct{})
	n.agent.Stdout, n.agent.Stderr = log, log
	if err := n.agent.Start(); err != nil {
		n.t.Fatal(err)
	}
	go func() {
		_ = n.agent.Wait()
		close(n.over)
	}()
	n.until("an agent that answers", func() bool { return exec.Command(binary, "--config", n.path("agent.yaml"), "status").Run() == nil })
}

func (n *node) stopAgent() {
	if n.t.Failed() {
		b := n.read("agent.log")
		n.t.Logf("agent: %s", b[max(0, len(b)-4000):])
	}
	_ = n.agent.Process.Signal(syscall.SIGTERM)
	select {
	case <-n.over:
	case <-time.After(time.Minute):
		n.t.Error("the agent does not end")
		_ = n.agent.Process.Kill()
	}
}

// bound is how long anything may take: much longer than it should, so that a busy machine is no failure.
const bound = 2 * time.Minute

func (n *node) until(what string, ready func() bool) {
	n.t.Helper()
	for began := time.Now(); !ready(); time.Sleep(50 * time.Millisecond) {
		if time.Since(began) > bound {
			n.t.Fatalf("no %s after %v", what, bound)
		}
	}
}

// asks makes the job that Flux tells of one that asks for an image, in the words of a jobspec's attributes.system. Empty: for none.
func (n *node) asks(system string) {
	n.t.Helper()
	b, err := os.ReadFile("../../../jobhooks/flux/testdata/jobspec.json")
	if err != nil {
		n.t.Fatal(err)
	}
	n.write("answers/jobspec", strings.Replace(string(b), `"duration": 0,`, `"duration": 0,`+system, 1))
	n.write("answers/asked", "")
}

func image(ref string) string { return fmt.Sprintf(`"muster":{"image":%q},`, ref) }

// A result is how a hook or a job ended.
type result struct {
	code int
	out  string
	errs string
}

func (n *node) run(cmd *exec.Cmd) result { return n.start(cmd)() }

// start starts a command. The function waits for its end.
func (n *node) start(cmd *exec.Cmd) func() result {
	n.t.Helper()
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	if err := cmd.Start(); err != nil {
		n.t.Fatal(err)
	}
	late := time.AfterFunc(bound, func() { _ = cmd.Process.Kill() })
	return func() result {
		n.t.Helper()
		_ = cmd.Wait()
		if !late.Stop() {
			n.t.Errorf("%v: no end after %v", cmd, bound)
		}
		r := result{cmd.ProcessState.ExitCode(), out.String(), errs.String()}
		n.t.Logf("%s: code %d\n%s%s", strings.Join(cmd.Args, " "), r.code, r.out, r.errs)
		return r
	}
}

// hook is a hook with the environment that a real Flux gave it; through the IMP, of that only FLUX_* is left.
func (n *node) hook(ctx context.Context, name string, imp bool) *exec.Cmd {
	n.t.Helper()
	b, err := os.ReadFile("../../../jobhooks/flux/testdata/env-" + name + ".txt")
	if err != nil {
		n.t.Fatal(err)
	}
	cmd := exec.CommandContext(ctx, n.path("hooks/"+name))
	cmd.Dir = "/"
	for line := range strings.Lines(strings.ReplaceAll(string(b), "$FLUX_PREFIX", n.path("prefix"))) {
		k, v, ok := strings.Cut(strings.TrimSuffix(line, "\n"), "=")
		if !ok || strings.ContainsAny(k, " {") || imp && !strings.HasPrefix(k, "FLUX_") {
			continue
		}
		if k == "FLUX_JOB_USERID" {
			v = fmt.Sprint(user)
		}
		cmd.Env = append(cmd.Env, k+"="+v)
	}
	if imp {
		cmd.Env = append(cmd.Env, "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "USER=root", "FLUX_OWNER_USERID=1")
	}
	return cmd
}

// task is the job's command, started by the shell stand-in as the user, with the broker's environment and more.
func (n *node) task(more []string, command ...string) result {
	n.t.Helper()
	var spec, r map[string]any
	for file, to := range map[string]*map[string]any{"answers/jobspec": &spec, "answers/R": &r} {
		if err := json.Unmarshal([]byte(n.read(file)), to); err != nil {
			n.t.Fatal(err)
		}
	}
	spec["attributes"].(map[string]any)["system"].(map[string]any)["environment"] = map[string]string{"HOME": n.path("home")}
	b, err := json.Marshal(map[string]any{"jobid": 1688375132160, "rank": 0, "size": 1, "jobspec": spec, "R": r})
	if err != nil {
		n.t.Fatal(err)
	}
	n.write("info.json", string(b))
	cmd := exec.Command(filepath.Join(filepath.Dir(built), "shell"), append([]string{n.path("flux_muster.so"), n.path("info.json")}, command...)...)
	cmd.Dir = "/"
	cmd.Env = append([]string{
		"PATH=/usr/bin:/bin", "CONF_muster=" + binary, "CONF_config=" + n.path("agent.yaml"), "FLUX_URI=local://" + n.path("home") + "/local", "TMPDIR=" + os.TempDir(),
	}, more...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: user, Gid: user}}
	return n.run(cmd)
}

// mounted are the images that are mounted here.
func (n *node) mounted() (all []string) {
	b, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		n.t.Fatal(err)
	}
	for line := range strings.Lines(string(b)) {
		if f := strings.Fields(line); strings.HasPrefix(f[1], n.dir+"/") {
			all = append(all, f[1])
		}
	}
	return all
}

// gone fails the test unless nothing of a job is left.
func (n *node) gone() {
	n.t.Helper()
	notes, _ := filepath.Glob(n.path("jobs/*"))
	containers, _ := filepath.Glob(n.path("home/muster-*"))
	notes = append(notes, containers...)
	if m := n.mounted(); len(m) > 0 || len(notes) > 0 {
		n.t.Errorf("left behind: %q, %q", m, notes)
	}
}

const inside = `import os; print(os.getuid(), os.path.exists("/usr/lib/python3/dist-packages/numpy"), os.environ.get("MUSTER_JOB"), open("/proc/self/status").read().count("NoNewPrivs:\t1"))`

// TestFlux goes through what a job meets, and through the failures of Flux's prolog, epilog and housekeeping with our answer to each.
func TestFlux(t *testing.T) {
	if !long {
		t.Skip("make e2e-long runs this")
	}
	n := newNode(t)
	n.pushPython()
	run := func(name string, f func()) {
		t.Run(name, func(t *testing.T) {
			was := n.t
			n.t = t
			defer func() { n.t = was }()
			n.asks(image(n.image))
			f()
			n.reg.Clear()
			n.asks(image(n.image))
			for _, hook := range []string{"epilog", "housekeeping"} {
				if r := n.run(n.hook(t.Context(), hook, false)); r.code != 0 {
					t.Errorf("%s: %+v", hook, r)
				}
			}
			n.gone()
		})
	}
	raised := func() string {
		for line := range strings.Lines(n.read("answers/asked")) {
			if strings.HasPrefix(line, "job raise") {
				return strings.TrimSpace(line)
			}
		}
		return ""
	}

	for _, imp := range []bool{false, true} {
		run(fmt.Sprintf("a job in its image, IMP %v", imp), func() {
			if r := n.run(n.hook(n.t.Context(), "prolog", imp)); r.code != 0 || r.errs != "" || !strings.Contains(r.out, " after ") {
				n.t.Fatalf("prolog: %+v", r)
			}
			if got := len(n.mounted()); got != 1 {
				n.t.Errorf("%d mounts", got)
			}
			if r := n.task(nil, "python3", "-c", inside); r.code != 0 || r.out != strings.Repeat("65534 True flux-fmMLvsgj 1\n", 2) {
				n.t.Errorf("tasks: %+v", r)
			}
			if r := n.run(n.hook(n.t.Context(), "epilog", imp)); r.code != 0 {
				n.t.Errorf("epilog: %+v", r)
			}
			n.gone()
		})
	}

	run("hooks of a Flux that is the user's own", func() {
		if err := os.Chmod(n.path("jobs"), 0o777|os.ModeSticky); err != nil {
			n.t.Fatal(err)
		}
		for _, hook := range []string{"prolog", "epilog"} {
			cmd := n.hook(n.t.Context(), hook, false)
			cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: user, Gid: user}}
			if r := n.run(cmd); r.code != 0 || hook == "epilog" && r.errs != "" {
				n.t.Errorf("%s: %+v", hook, r)
			}
			if hook == "epilog" {
				break
			}
			if r := n.task(nil, "python3", "-c", inside); r.code != 0 || len(n.mounted()) != 1 {
				n.t.Errorf("tasks: %+v, mounted %q", r, n.mounted())
			}
		}
		n.gone()
	})

	run("a Flux without our hooks: the job's shell brings the image, and takes it away", func() {
		if r := n.task(nil, "python3", "-c", inside); r.code != 0 || r.out != strings.Repeat("65534 True flux-fmMLvsgj 1\n", 2) {
			n.t.Errorf("tasks: %+v", r)
		}
		n.until("end of the mount", func() bool { return len(n.mounted()) == 0 })
	})

	run("a CDI device with its library, in a job and in muster run", func() {
		device := "/dev/muster-fake" // of the host, as vendors' are; it is another /dev/null
		if err := unix.Mknod(device, unix.S_IFCHR|0o666, int(unix.Mkdev(1, 3))); err != nil {
			n.t.Fatal(err)
		}
		defer os.Remove(device)
		if err := os.Chmod(device, 0o666); err != nil {
			n.t.Fatal(err)
		}
		n.write("libfake.so", "a library\n")
		n.write("cdi/fake.yaml", fmt.Sprintf(`cdiVersion: "0.6.0"
kind: lab.example/fake
containerEdits: {mounts: [{hostPath: %q, containerPath: /usr/lib/fake/libfake.so, options: [ro]}]}
devices: [{name: "0", containerEdits: {env: [FAKE_DEVICE=0], deviceNodes: [{path: %s}]}}]
`, n.path("libfake.so"), device))
		defer os.Remove(n.path("cdi/fake.yaml"))
		look := []string{"sh", "-c", "echo gone > " + device + " && cat /usr/lib/fake/libfake.so && echo $FAKE_DEVICE; echo x > /usr/lib/fake/libfake.so"}
		if r := n.run(n.hook(n.t.Context(), "prolog", false)); r.code != 0 {
			n.t.Errorf("prolog: %+v", r)
		}
		if r := n.task(nil, look...); r.out != strings.Repeat("a library\n0\n", 2) {
			n.t.Errorf("tasks: %+v", r)
		}
		for _, runtime := range []string{"builtin", "bwrap"} {
			cmd := exec.Command(binary, append([]string{"--config", n.path("agent.yaml"), "--store-dir", n.path("home/store"), "run", "--entry", "--runtime", runtime, n.image}, look...)...)
			cmd.Env = []string{"PATH=/usr/bin:/bin", "HOME=" + n.path("home"), "TMPDIR=" + os.TempDir()}
			cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: user, Gid: user}}
			if r := n.run(cmd); r.out != "a library\n0\n" {
				n.t.Errorf("muster run, %s: %+v", runtime, r)
			}
		}
	})

	run("a job without image", func() {
		n.asks("")
		if r := n.run(n.hook(n.t.Context(), "prolog", false)); r.code != 0 || r.errs != "" {
			n.t.Errorf("prolog: %+v", r)
		}
		if asked := n.read("answers/asked"); strings.Count(asked, "\n") != 1 {
			n.t.Errorf("asked Flux %q", asked)
		}
		if r := n.task(nil, "sh", "-c", "echo $MUSTER_JOB"); r.out != "\n\n" {
			n.t.Errorf("task: %+v", r)
		}
	})

	// What schedulers.md 4.1 lists, row by row. "prolog exit 1": the job fails and the node is drained.
	run("prolog fails: a wrong image is raised on the job, and no node is drained", func() {
		for _, x := range []struct{ system, want string }{
			{image(n.reg.Addr + "/nosuch:1"), "nosuch:1"},
			{image("a$(touch " + n.path("bad") + ")"), "not an image"},
			{`"muster":{"image":["x"]},`, "not an image"},
		} {
			n.asks(x.system)
			if r := n.run(n.hook(n.t.Context(), "prolog", false)); r.code != 0 {
				n.t.Errorf("prolog: %+v", r)
			}
			if got := raised(); !strings.HasPrefix(got, "job raise --type=muster --severity=0 --message=muster: ") || !strings.HasSuffix(got, " fmMLvsgj") || !strings.Contains(got, x.want) {
				n.t.Errorf("raised %q, want %q", got, x.want)
			}
			if r := n.task(nil, "true"); r.code == 0 {
				n.t.Errorf("a task has run outside of %s", x.system)
			}
			if r := n.run(n.hook(n.t.Context(), "epilog", false)); r.code != 0 {
				n.t.Errorf("epilog: %+v", r)
			}
		}
		if _, err := os.Stat(n.path("bad")); err == nil {
			n.t.Error("what a user wrote was executed")
		}
	})

	run("prolog hangs: it ends at its own deadline, and the tasks wait for the image", func() {
		n.reg.Inject(registry.Match{}, 0, registry.Hang())
		n.asks(image(n.reg.Addr + "/python:latest"))
		cmd := n.hook(n.t.Context(), "prolog", false)
		cmd.Env = append(cmd.Env, "MUSTER_HOOKS_DEADLINE=1s")
		if r := n.run(cmd); r.code != 0 || raised() != "" {
			n.t.Errorf("prolog: %+v, raised %q", r, raised())
		}
		n.reg.Clear()
		if r := n.task(nil, "python3", "-c", inside); r.code != 0 {
			n.t.Errorf("tasks: %+v", r)
		}
	})

	run("flux cancel during the prolog: SIGTERM ends it, and the epilog leaves nothing", func() {
		n.reg.Inject(registry.Match{}, 0, registry.Hang())
		cmd := n.hook(n.t.Context(), "prolog", false)
		end := n.start(cmd)
		n.until("prolog that waits", func() bool { _, err := os.Stat(n.path("jobs/flux-fmMLvsgj")); return err == nil })
		if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
			n.t.Error(err)
		}
		if r := end(); r.code != 0 {
			n.t.Errorf("prolog: %+v", r)
		}
	})

	run("epilog fails: it does not, and releases without an agent too", func() {
		if r := n.run(n.hook(n.t.Context(), "prolog", false)); r.code != 0 {
			n.t.Errorf("prolog: %+v", r)
		}
		_ = n.agent.Process.Kill()
		<-n.over
		if r := n.run(n.hook(n.t.Context(), "epilog", false)); r.code != 0 {
			n.t.Errorf("epilog: %+v", r)
		}
		n.gone()
		// A job on a node whose agent does not run: its shell says so, nothing is raised, and no node is drained.
		if r := n.run(n.hook(n.t.Context(), "prolog", false)); r.code != 0 || raised() != "" {
			n.t.Errorf("prolog: %+v, raised %q", r, raised())
		}
		if r := n.task(nil, "true"); r.code == 0 || !strings.Contains(r.errs, "agent") {
			n.t.Errorf("task: %+v", r)
		}
		n.startAgent()
	})

	run("housekeeping fails: it does not, and ends what a killed epilog has left", func() {
		if r := n.run(n.hook(n.t.Context(), "prolog", false)); r.code != 0 {
			n.t.Errorf("prolog: %+v", r)
		}
		if r := n.run(n.hook(n.t.Context(), "housekeeping", true)); r.code != 0 {
			n.t.Errorf("housekeeping: %+v", r)
		}
		n.gone()
	})

	run("node dies during the prolog: what it finds when it is back ends with the job", func() {
		n.reg.Inject(registry.Match{}, 0, registry.Hang())
		cmd := n.hook(n.t.Context(), "prolog", false)
		end := n.start(cmd)
		n.until("prolog that waits", func() bool { _, err := os.Stat(n.path("jobs/flux-fmMLvsgj")); return err == nil })
		_ = n.agent.Process.Kill()
		_ = cmd.Process.Kill()
		end()
		<-n.over
		n.reg.Clear()
		n.startAgent()
	})

	run("a node that cannot mount: the prolog fails, and Flux drains it", func() {
		n.stopAgent()
		hide := `mount -t tmpfs none /dev && mknod -m 666 /dev/null c 1 3 && mknod -m 666 /dev/urandom c 1 9 && exec "$@"`
		hidden := func(cmd *exec.Cmd) *exec.Cmd {
			return exec.Command("unshare", append([]string{"-m", "sh", "-c", hide, "sh"}, cmd.Args...)...)
		}
		n.startAgentAs(hidden)
		cmd := n.hook(n.t.Context(), "prolog", false)
		h := hidden(cmd)
		h.Env, h.Dir = cmd.Env, cmd.Dir
		if r := n.run(h); r.code != 1 || !strings.Contains(r.errs, "/dev/fuse") {
			n.t.Errorf("prolog: %+v", r)
		}
		n.stopAgent()
		n.startAgent()
	})

	run("the journal: a wrong image ends its job at once, others come early", func() {
		n.write("answers/eventlog", `{"name":"submit"}`)
		n.write("answers/journal", `{"jobid":1688375132160,"jobspec":{"attributes":{"system":{"muster":{"image":"a b"}}}}}
{"jobid":7,"jobspec":{"attributes":{"system":{}}}}
{"jobid":8,"jobspec":{"attributes":{"system":{"shell":{"options":{"muster":{"image":"`+n.reg.Addr+`/early:1"}}}}}}}
`)
		if _, err := registry.Push(n.t.Context(), n.reg.Addr+"/early:1", n.layout, ""); err != nil {
			n.t.Fatal(err)
		}
		n.reg.ResetLog()
		cmd := exec.Command(binary, "--config", n.path("agent.yaml"), "hook", "flux", "watch")
		cmd.Env = []string{"PATH=" + n.path("prefix/bin") + ":/usr/bin:/bin", "TMPDIR=" + os.TempDir()}
		if r := n.run(cmd); r.code != 0 {
			n.t.Errorf("watch: %+v", r)
		}
		if got := raised(); !strings.HasSuffix(got, " fmMLvsgj") {
			n.t.Errorf("raised %q", got)
		}
		n.until("image that came early", func() bool { return n.reg.Count(registry.Match{Repo: "early"}) > 0 })
	})

	t.Run("taken out again", func(t *testing.T) {
		n.t = t
		if again := n.install(); strings.Contains(again, "written") {
			t.Errorf("the second time changes something: %s", again)
		}
		if out := n.install("--undo", "--dry-run"); !strings.Contains(out, "removed") || n.read("etc/flux/system/conf.d/muster.toml") == "" {
			t.Errorf("a dry run: %s", out)
		}
		n.install("--undo")
		n.install("--purge")
		for _, dir := range []string{"etc/flux", "hooks", "flux_muster.so"} {
			_ = filepath.WalkDir(n.path(dir), func(path string, d os.DirEntry, err error) error {
				if err == nil && !d.IsDir() {
					t.Errorf("%s is left", path)
				}
				return nil
			})
		}
	})
}
