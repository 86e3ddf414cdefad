package kernels

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
)

// A change is a script that turns the directory or SIF $to into version $v, which is in $from.
type change struct {
	name, dir, sif string
	result         func(k kind, v int) tree
	modes          map[int]string // of a directory's files, by version, unless they stay 644
}

func unchanged(k kind, _ int) tree { return k.version(1) }

func inDirectory(script string) string {
	return "for f in large sub/small; do (from=$from/$f to=$to/$f; " + script + "); done"
}

const (
	overwrite  = "dd if=$from of=$to bs=1M conv=notrunc"
	copyTimes  = "/usr/bin/cp -p $from $to"
	renameOver = "/usr/bin/cp -p $from $to.new; mv $to.new $to"
	switchLink = "/usr/bin/cp -pr $from $to.$v; [ -L $to ] || mv $to $to.1; ln -sfn $to.$v $to"
	changeMode = "chgrp -R project $to; if [ $v = 2 ]; then chmod -R g+w $to; else chmod -R o= $to; fi"
)

var changes = []change{
	{name: "overwrite", dir: inDirectory(overwrite), sif: overwrite, result: kind.version},
	{name: "cp-p", dir: inDirectory(copyTimes), sif: copyTimes, result: kind.version},
	{name: "rename-over", dir: inDirectory(renameOver), sif: renameOver, result: kind.version},
	{name: "switch-link", dir: switchLink, sif: switchLink, result: kind.version},
	{name: "chmod", dir: changeMode, sif: changeMode, result: unchanged, modes: map[int]string{2: "664", 3: "660"}},
	{name: "add-remove", dir: "rm $to/sub/small*; cp $from/sub/small $to/sub/small$v", result: func(k kind, v int) tree {
		files := k.version(1)
		delete(files, "sub/small")
		files[fmt.Sprint("sub/small", v)] = k.version(v)["sub/small"]
		return files
	}},
}

// A use is a way in which the user mounts something from the server.
type use struct {
	*nfsSite
	top string // where the clients have mounted it
	kind
	agent bool
}

func TestNFS(t *testing.T) {
	needsQEMU(t)
	s := newNFSSite(t)
	for _, protocol := range []string{"4.2", "3"} { // only the first has delegations
		t.Run("v"+protocol, func(t *testing.T) {
			top := "/nfs" + protocol[:1]
			s.checkDefaults(t, top, protocol)
			t.Run("home", func(t *testing.T) { s.testHome(t, top+"/home") })
			for _, k := range kinds {
				t.Run(k.name+"-alone", use{s, top, k, false}.test)
				t.Run(k.name+"-agent", use{s, top, k, true}.test)
			}
		})
	}
	for n, log := range s.onClients(t, "root", "cat /run/agent.log; muster status >/dev/null") {
		if strings.Contains(log, "panic") {
			t.Errorf("panic on %s", n.name)
		}
		if t.Failed() {
			t.Logf("the agent on %s:\n%s", n.name, log)
		}
	}
}

// checkDefaults makes sure that clients cache attributes and that root is squashed.
func (s *nfsSite) checkDefaults(t *testing.T, top, protocol string) {
	stats := s.reader.run(t, "root", "grep -A1 'on %s ' /proc/self/mountstats; ! ls %[1]s/shared && ! ls %[1]s/home", top)
	if !regexp.MustCompile("vers=" + protocol + ",.*,acregmin=3,acregmax=60,acdirmin=30,acdirmax=60,hard,").MatchString(stats) {
		t.Fatalf("not the default options: %s", stats)
	}
}

func (u use) test(t *testing.T) {
	for _, c := range changes {
		if u.kind == model && c.name != "cp-p" && c.name != "chmod" { // it is slow, and only these two compare bytes
			continue
		}
		if u.kind != sifFile || c.sif != "" {
			t.Run(c.name, func(t *testing.T) { u.testChange(t, c) })
		}
	}
	if u.kind != model {
		t.Run("revoke", u.testRevocation)
		t.Run("two-nodes", u.testTwoNodes)
	}
}

// publish copies version 1 to a new path, of which the reader has cached that it does not exist.
func (u use) publish(t *testing.T) string {
	parent := u.top + "/shared/" + rand.Text()[:8]
	source := parent + "/" + u.name
	u.writer.run(t, "owner", "mkdir %s", parent)
	u.reader.run(t, "user", "ls %s/shared %s; [ ! -e %s ]", u.top, parent, source)
	u.writer.run(t, "owner", "/usr/bin/cp -pr /guest/1/%s %s", u.name, source)
	return source
}

// apply fills the reader's attribute cache, and then runs a script on the writer.
func (u use) apply(t *testing.T, c change, source string, v int) {
	script := c.dir
	if u.kind == sifFile {
		script = c.sif
	}
	u.reader.run(t, "user", "ls -lLR %s >/dev/null", source)
	u.writer.run(t, "owner", "v=%d from=/guest/%[1]d/%s to=%s; %s", v, u.name, source, script)
}

// tryMount mounts source on the reader until the test ends. It returns the mount point, or the exit code and message.
func (u use) tryMount(t *testing.T, source string) (string, int) {
	name := rand.Text()[:8]
	start, end := fmt.Sprintf("alone mount %s /tmp/%s", source, name), "alone umount /tmp/"+name
	if u.agent {
		start, end = fmt.Sprintf("muster -q stage --json --job %s %s", name, source), "muster unstage "+name
	}
	u.reader.send(t, "user", start)
	out, code := u.reader.result(t)
	if code != 0 {
		return out, code
	}
	t.Cleanup(func() { u.reader.run(t, "user", "%s", end) })
	if u.agent {
		return stagedMount(t, out, u.reader), 0
	}
	return "/tmp/" + name, 0
}

func (u use) mount(t *testing.T, source string) string {
	t.Helper()
	out, code := u.tryMount(t, source)
	if code != 0 {
		t.Fatalf("mounting %s: exit code %d: %s", source, code, out)
	}
	return out
}

func stagedMount(t *testing.T, output string, n *node) string {
	var report control.Report
	err := json.Unmarshal([]byte(output), &report)
	for _, h := range report.Hosts {
		if h.Host == n.name {
			return h.Mount
		}
	}
	t.Fatalf("no mount on %s (%v): %s", n.name, err, output)
	return ""
}

func (u use) testChange(t *testing.T, c change) {
	source := u.publish(t)
	u.reader.run(t, "root", "note_blobs")
	running := u.mount(t, source)
	u.reader.run(t, "user", "head -c 4096 %s/large >/dev/null", running)
	if u.agent { // it may have fetched everything by now, and would not look at the source again
		u.reader.run(t, "root", "damage_new_blobs")
	}
	u.apply(t, c, source, 2)
	old, current := u.version(1), c.result(u.kind, 2)
	for path, r := range u.reader.readFiles(t, running, old) {
		changed := !bytes.Equal(old[path], current[path]) || u.kind == sifFile && !bytes.Equal(old["large"], current["large"])
		unread := u.kind != sifFile && path != "large"
		switch {
		case r.failed() && !changed:
			t.Errorf("%s has not changed, but the running mount gave an error: %+v", path, r)
		case r.matches(old[path]), unread && current[path] != nil && r.matches(current[path]):
			t.Logf("%s: %d bytes, failed: %v", path, r.size, r.failed())
		default:
			t.Errorf("%s: the running mount gave wrong bytes: %+v", path, r)
		}
	}
	u.reader.expectFiles(t, u.mount(t, source), current, u.mode(c, 2))

	// This time muster has cached everything, and no read refreshes the client's attributes before the mount.
	u.apply(t, c, source, 3)
	u.reader.expectFiles(t, u.mount(t, source), c.result(u.kind, 3), u.mode(c, 3))
}

func (u use) mode(c change, v int) string {
	if u.kind == sifFile || c.modes == nil {
		return "644"
	}
	return c.modes[v]
}

// testRevocation closes and reopens each part of the path to a file that muster has cached.
func (u use) testRevocation(t *testing.T) {
	source := u.publish(t)
	u.reader.expectFiles(t, u.mount(t, source), u.version(1), "644")
	paths := []string{strings.TrimSuffix(source, u.name), source}
	if u.kind != sifFile {
		paths = append(paths, source+"/sub", source+"/sub/small")
	}
	for _, path := range paths {
		u.writer.run(t, "owner", "chmod go= %s", path)
		if out, code := u.tryMount(t, source); code != control.CodeUnauthorized {
			t.Errorf("%s is closed: exit code %d: %s", path, code, out)
		}
		u.writer.run(t, "owner", "chmod go=rX %s", path)
		u.reader.expectFiles(t, u.mount(t, source), u.version(1), "644")
	}
}

// testTwoNodes runs jobs on both clients, of which only the writer knows that the files have changed.
func (u use) testTwoNodes(t *testing.T) {
	source := u.publish(t)
	u.runJob(t, source, u.version(1))
	u.apply(t, change{dir: inDirectory(renameOver), sif: renameOver}, source, 2)
	u.runJob(t, source, u.version(2))
	u.apply(t, change{dir: switchLink, sif: switchLink}, source, 3)
	u.runJob(t, source, u.version(3))
}

func (u use) runJob(t *testing.T, source string, want tree) {
	t.Helper()
	name := rand.Text()[:8]
	mounts := map[*node]string{u.reader: "/tmp/" + name, u.writer: "/tmp/" + name}
	if u.agent {
		report := u.reader.run(t, "user", "muster -q stage --json --hosts reader,writer --job %s %s", name, source)
		defer u.reader.run(t, "user", "muster unstage %s", name)
		for n := range mounts {
			mounts[n] = stagedMount(t, report, n)
		}
	} else {
		step := fmt.Sprintf("export HOME=%s/home SLURM_JOB_ID=%s SLURM_STEP_ID=0 SLURM_STEP_NODELIST=reader,writer; ", u.top, name)
		u.onClients(t, "user", step+"alone mount "+source+" /tmp/"+name)
		defer u.onClients(t, "user", step+"alone umount /tmp/"+name)
	}
	for n, mount := range mounts {
		n.expectFiles(t, mount, want, "644")
	}
}

// testHome starts containers in a home that root cannot enter, from a SIF in it. They exchange files with the other client.
func (s *nfsSite) testHome(t *testing.T, home string) {
	s.writer.run(t, "user", "cd %s; cp /guest/image.sif .; touch input output", home)
	for name, start := range map[string]string{
		"run":   "alone run --bind $HOME ./image.sif sh -c",
		"entry": "alone run --entry ./image.sif sh -c",
		"step":  `step_image=$HOME/image.sif; step ""`,
	} {
		t.Run(name, func(t *testing.T) {
			s.writer.run(t, "user", "echo %s >%s/input", name, home)
			out := s.reader.run(t, "user", "export HOME=%s; cd; %s 'cat %[1]s/input /opt/b/file >%[1]s/output'", home, start)
			got := s.writer.run(t, "user", "cat %s/output", home)
			if want := name + "\nb"; got != want {
				t.Errorf("the container wrote %q, want %q: %s", got, want, out)
			}
		})
	}
}
