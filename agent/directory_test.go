package agent_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/lazyfs"
	"github.com/muster-hpc/muster/ztoc"
)

func (w *world) withMounts(_ int, o *agent.Options) {
	o.Mounts = filepath.Join(w.dir, "mounts", o.Name)
}

// mountAll stages the world's image on some nodes.
func (w *world) mountAll(nodes []*node, job string, ready control.Ready) *control.Report {
	w.t.Helper()
	r := w.stage(nodes[0], 0, func(q *control.StageRequest) {
		q.Job, q.Ready, q.NoMount = job, ready, false
		for _, n := range nodes {
			q.Hosts = append(q.Hosts, n.name+"="+n.name+":1")
		}
	})
	if r.Failed > 0 {
		w.t.Fatalf("%+v", r.Hosts)
	}
	return r
}

func (w *world) expectFiles(r *control.Report, files map[string][]byte) {
	w.t.Helper()
	for _, h := range r.Hosts {
		for name, want := range files {
			if got, err := os.ReadFile(filepath.Join(h.Mount, name)); err != nil || !bytes.Equal(got, want) {
				w.t.Errorf("job %s: %s on %s differs: %v", r.Job, name, h.Host, err)
			}
		}
	}
}

func TestChmodCausesNoSecondCopy(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	files := w.model(lazyfs.MinBacking)
	nodes := w.swarm(3, w.withMounts)
	for i, some := range [][]*node{nodes, nodes, nodes[:1], nodes[1:2], nodes[2:]} { // each node resolves at some time
		r := w.mountAll(some, fmt.Sprint("job", i), control.Complete)
		w.expectFiles(r, files)
		w.unstage(some[0], r.Job)
		w.must(exec.Command("chmod", "-R", "g+rX", w.image).Run())
	}
	for _, n := range nodes {
		if u, err := n.store.Usage(); err != nil || u.Used > w.size*11/10 {
			t.Errorf("%s has cached %d bytes of %d: %v", n.name, u.Used, w.size, err)
		}
	}
}

// Each job begins while the earlier ones run.
func TestNewTimeCausesNoSecondCopy(t *testing.T) {
	t.Parallel()
	for name, create := range map[string]func(*world) map[string][]byte{
		"directory": func(w *world) map[string][]byte { return w.model(lazyfs.MinBacking) },
		"squashfs": func(w *world) map[string][]byte {
			w.imageFile(1 << 20)
			data, err := exec.Command("unsquashfs", "-cat", w.image, "data").Output()
			w.must(err)
			return map[string][]byte{"data": data}
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			files, nodes := create(w), w.swarm(2, w.withMounts)
			first := w.mountAll(nodes, "first", control.Complete)
			defer w.unstage(nodes[0], first.Job)
			layer := w.fileLayer(nodes[0], first)
			var last *control.Report
			for i, change := range []string{`touch "$0"`, `cp "$0" "$0.new" && mv "$0.new" "$0"`} {
				w.must(exec.Command("find", w.image, "-type", "f", "-exec", "sh", "-c", change, "{}", ";").Run())
				last = w.mountAll(nodes, fmt.Sprint("job", i), control.Complete)
				defer w.unstage(nodes[0], last.Job)
				if got := w.fileLayer(nodes[0], last); got != layer {
					t.Errorf("after %s, the layer %v is cached again as %v", change, layer, got)
				}
			}
			for _, n := range nodes { // the earlier name must now lead to the new file
				cached, err := n.store.Blob(layer)
				w.must(err)
				cached.Drop(ztoc.Range{End: layer.Size})
				w.must(cached.Close())
			}
			w.expectFiles(last, files)
		})
	}
}

func TestStagingAgainShowsTheCurrentDirectory(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	files := w.model(100)
	nodes := w.swarm(2, w.withMounts)
	first := w.mountAll(nodes, "", control.Complete)
	defer w.unstage(nodes[0], first.Job)
	if again := w.mountAll(nodes, "", control.Complete); again.Hosts[0].Mount != first.Hosts[0].Mount {
		t.Errorf("an unchanged directory is mounted on %s and %s", first.Hosts[0].Mount, again.Hosts[0].Mount)
	}
	for _, version := range []string{"second", "after the first node has forgotten the job"} {
		var err error
		if version != "second" {
			_, err = nodes[0].client.Unstage(t.Context(), control.UnstageRequest{Job: first.Job, Here: true})
		}
		files["config.json"] = []byte(version)
		w.must(errors.Join(err, os.WriteFile(w.image+"/config.json", files["config.json"], 0)))
		w.expectFiles(w.mountAll(nodes, "", control.Complete), files)
	}
}

func TestCachedProgramsRun(t *testing.T) {
	w := newWorld(t)
	w.image = filepath.Join(w.dir, "app")
	echo, err := os.ReadFile("/bin/echo")
	w.must(errors.Join(err, os.Mkdir(w.image, 0o755)))
	script := "echo $1; exit\n#" + strings.Repeat(" ", 1000) + "\n"
	heads := map[string]string{"elf": string(echo), "script": "#!/bin/sh\n" + script, "bare": script, "weights": "GGUF\x03\x00"}
	for name, head := range heads {
		w.must(os.WriteFile(filepath.Join(w.image, name), append([]byte(head), make([]byte, lazyfs.MinBacking)...), 0o755))
	}
	nodes := w.swarm(1, w.withMounts)
	for _, ready := range []control.Ready{control.Complete, control.Mounted} {
		mount := w.mountAll(nodes, string(ready), ready).Hosts[0].Mount
		out, err := exec.Command("sh", "-c", `cd "$0" && ./elf 1 && ./script 2 && ./bare 3`, mount).CombinedOutput()
		if err != nil || string(out) != "1\n2\n3\n" {
			t.Errorf("%s: %v: %s", ready, err, out)
		}
		if throughFUSE(t, mount+"/weights") {
			t.Errorf("%s: weights that are marked executable are read through FUSE", ready)
		}
		w.unstage(nodes[0], string(ready))
	}
}

func TestOneFileDoesNotFailItsNeighbors(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(path string) error{
		"growing":    func(path string) error { return os.WriteFile(path, []byte("line 1\nline 2\n"), 0) },
		"removed":    os.Remove,
		"unreadable": func(path string) error { return os.Chmod(path, 0) },
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			files, log := w.model(100), w.dir+"/model/log"
			w.must(errors.Join(os.WriteFile(log, []byte("line 1\n"), 0o644), os.Chmod(w.dir, 0o755)))
			nodes := w.swarm(2, w.withMounts)
			r := w.stage(nodes[0], 2, func(q *control.StageRequest) { q.Job, q.NoMount, q.UID = "job", false, int64(modelUsers[0]) })
			defer w.unstage(nodes[0], "job")
			w.must(change(log))
			for _, n := range nodes { // as if the download had not got that far
				layer := w.fileLayer(n, r)
				cached, err := n.store.Blob(layer)
				w.must(err)
				cached.Drop(ztoc.Range{End: layer.Size})
				w.must(cached.Close())
			}
			w.expectFiles(r, files)
		})
	}
}

func TestStatusSaysWhyADownloadHasStopped(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	files := w.model(lazyfs.MinBacking)
	nodes := w.swarm(1, w.withMounts)
	log, err := os.Create(w.image + "/log")
	w.must(err)
	defer log.Close()
	go func() {
		for err := error(nil); err == nil; time.Sleep(time.Millisecond) {
			_, err = log.WriteString("line\n")
		}
	}()
	_, err = log.WriteString("first line\n")
	w.must(err)
	r := w.mountAll(nodes, "job", control.Mounted)
	defer w.unstage(nodes[0], "job")
	w.expectFiles(r, files)
	w.until(func() bool { return strings.Contains(w.jobs(nodes[0])[0].State.Incomplete, "log: the file changed") })
}

// Two releases of a reproducible squashfs have equal attributes, and nodes do not mount the next one at the same moment.
func TestDirectoryInASquashfsIsNamedByItsContent(t *testing.T) {
	w := newWorld(t)
	w.imageFile(1 << 20)
	squashfs := w.image
	w.image = filepath.Join(w.dir, "release")
	w.must(errors.Join(os.Mkdir(w.image, 0o755), exec.Command("squashfuse", squashfs, w.image).Run()))
	defer func() { w.must(unix.Unmount(w.image, unix.MNT_DETACH)) }()
	content, err := os.ReadFile(w.image + "/data")
	w.must(err)
	nodes := w.swarm(2, w.withMounts)
	r := w.mountAll(nodes, "job", control.Mounted)
	defer w.unstage(nodes[0], "job")
	w.expectFiles(r, map[string][]byte{"data": content})
	if layer := w.fileLayer(nodes[0], r); layer.Digest != ztoc.DigestOf(content) {
		t.Errorf("its layer is %s", layer.Digest)
	}
}

func TestCachedFileShowsItsCurrentTime(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.model(lazyfs.MinBacking)
	nodes := w.swarm(1, w.withMounts)
	for _, want := range []time.Time{time.Unix(1e9, 0), time.Unix(2e9, 0)} {
		w.must(os.Chtimes(w.image+"/sub/c.bin", want, want))
		info, err := os.Stat(w.mountAll(nodes, "job", control.Complete).Hosts[0].Mount + "/sub/c.bin")
		w.unstage(nodes[0], "job")
		w.must(err)
		if !info.ModTime().Equal(want) {
			t.Errorf("modified at %v, want %v", info.ModTime(), want)
		}
	}
}
