package kernels

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
)

// An nfsSite is a server and two clients, each with a kernel of its own. Both clients run an agent. On the writer, "owner"
// changes the files that "user" has mounted on the reader.
type nfsSite struct {
	server, reader, writer *node
}

// A node is a running guest that takes commands on its console (testdata/nfs-node).
type node struct {
	name    string
	qemu    *exec.Cmd
	input   io.Writer
	console *bufio.Scanner
}

func must(t *testing.T, errs ...error) {
	t.Helper()
	for _, err := range errs {
		if err != nil {
			t.Fatal(err)
		}
	}
}

func newNFSSite(t *testing.T) *nfsSite {
	g := guest{name: "linux-nfs", arch: "amd64", disk: true}
	root := g.root(t, nil)
	for _, k := range kinds {
		k.writeVersions(t, root+"/guest")
	}
	writeSIF(t, root+"/guest/image.sqsh", root+"/guest/image.sif")
	run(t, "sh", "-ec", `cd "$0"
		printf 'owner:x:1001:1001::/tmp:/bin/sh\n_rpc:x:100:100::/run:/bin/false\n' >>etc/passwd
		printf 'owner:x:1001:\nproject:x:2000:user,owner\n' >>etc/group
		printf '10.79.0.1 server\n10.79.0.2 reader\n10.79.0.3 writer\n' >>etc/hosts
		bin/muster agent init guest/keys --hosts reader,writer`, root)
	archive := initramfs(t, root)
	toReader, toWriter := cable(t), cable(t)
	s := &nfsSite{
		server: g.start(t, archive, "server", toReader[0], toWriter[0]),
		reader: g.start(t, archive, "reader", toReader[1]),
		writer: g.start(t, archive, "writer", toWriter[1]),
	}
	for _, n := range []*node{s.server, s.reader, s.writer} {
		n.output(t)
	}
	s.server.run(t, "root", "start_server")
	s.onClients(t, "root", "start_client")
	return s
}

// onClients runs a script on both clients at the same time.
func (s *nfsSite) onClients(t *testing.T, user, script string) map[*node]string {
	t.Helper()
	s.writer.send(t, user, script)
	s.reader.send(t, user, script)
	outputs, failed := map[*node]string{}, false
	for _, n := range []*node{s.writer, s.reader} {
		out, code := n.result(t)
		if code != 0 {
			t.Errorf("%s on %s: exit code %d: %s", script, n.name, code, out)
			failed = true
		}
		outputs[n] = out
	}
	if failed {
		t.FailNow()
	}
	return outputs
}

// cable returns the ends of an Ethernet link.
func cable(t *testing.T) (ends [2]*os.File) {
	fds, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	must(t, err)
	for i, fd := range fds {
		ends[i] = os.NewFile(uintptr(fd), "cable")
		t.Cleanup(func() { ends[i].Close() })
	}
	return ends
}

// start boots a guest whose network device shares a hub with some cables.
func (g guest) start(t *testing.T, initramfs, name string, cables ...*os.File) *node {
	g.cmdline = "rootfs=initramfs cgroups=v2 mitigations=off init_on_alloc=0 role=" + name // the kernel's two options speed up emulation
	args := append(g.command(t, initramfs), "-netdev", "hubport,id=nic,hubid=0",
		"-device", fmt.Sprintf("virtio-net-pci,netdev=nic,romfile=,mac=52:54:00:00:00:%02x", name[0]))
	for i := range cables {
		args = append(args, "-netdev", fmt.Sprintf("socket,id=cable%d,fd=%d", i, 3+i),
			"-netdev", fmt.Sprintf("hubport,id=port%d,hubid=0,netdev=cable%[1]d", i))
	}
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	input, inputErr := cmd.StdinPipe()
	console, consoleErr := cmd.StdoutPipe()
	cmd.Stderr, cmd.ExtraFiles, cmd.SysProcAttr = cmd.Stdout, cables, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(t, inputErr, consoleErr, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
	return &node{name: name, qemu: cmd, input: input, console: bufio.NewScanner(console)}
}

func (n *node) send(t *testing.T, user, script string) {
	t.Helper()
	_, err := fmt.Fprintln(n.input, user, script)
	must(t, err)
}

// result waits for the script that was sent last.
func (n *node) result(t *testing.T) (output string, code int) {
	t.Helper()
	watchdog := time.AfterFunc(5*time.Minute, func() { _ = n.qemu.Process.Kill() })
	defer watchdog.Stop()
	for n.console.Scan() {
		if _, err := fmt.Sscanf(n.console.Text(), "EXIT %d", &code); err == nil {
			return strings.TrimSpace(output), code
		}
		output += n.console.Text() + "\n"
	}
	t.Fatalf("%s has hung or ended:\n%s", n.name, output)
	return "", 0
}

// output is result for a script that must succeed.
func (n *node) output(t *testing.T) string {
	t.Helper()
	out, code := n.result(t)
	if code != 0 {
		t.Fatalf("exit code %d on %s: %s", code, n.name, out)
	}
	return out
}

// run executes one line of shell, which may use testdata/nfs-lib.
func (n *node) run(t *testing.T, user, format string, args ...any) string {
	t.Helper()
	n.send(t, user, fmt.Sprintf(format, args...))
	return n.output(t)
}
