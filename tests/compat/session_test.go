package compat

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// A session is a working directory, a cache and a registry for one binary. Shell lines find the binary as "muster", and
// these in variables:
//
//	APP      an image with a shell, a large layer, and conda in /root
//	V1, V2   two builds of another image, which differ in one file
//	LAYOUT   APP as an OCI layout
//	REG      the registry
type session struct {
	t        *testing.T
	dir      string
	env      []string
	registry *registry.Proxy
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// layouts writes the images once, and returns their directories by name and tag.
var layouts = sync.OnceValue(func() map[string]string {
	random := func(seed byte, n int) string {
		b := make([]byte, n)
		_, _ = rand.NewChaCha8([32]byte{seed}).Read(b)
		return string(b)
	}
	large := func(changed string) images.Blob {
		archive := images.Tar(images.File("data/first", random(1, 3<<20)), images.File("data/changed", changed), images.File("data/last", random(2, 2<<20)))
		return images.NewLayer(images.MediaLayerGzip, images.GzipStored(archive), archive)
	}
	base := images.Layer(append(must(images.Programs("/bin/sh", "/bin/cat", "/bin/env", "/bin/id", "/bin/ls")),
		images.Dir("tmp").With(0o1777, 0, 0), images.Dir("work"), images.Symlink("link", "etc/passwd"),
		images.File("etc/passwd", "root:x:0:0::/root:/bin/sh\napp:x:4321:4321::/work:/bin/sh\n"),
		images.File("etc/group", "root:x:0:\napp:x:4321:\n"), images.File("owned", "x").With(0o640, 4321, 4321),
		images.File("root/miniconda3/bin/tool", "#!/bin/sh\necho tool\n").With(0o755, 0, 0))...)
	config := images.RunConfig{Env: []string{"PATH=/root/miniconda3/bin:/bin", "FROM=image"}, Cmd: []string{"sh", "-c", "echo default"}, WorkingDir: "/work"}
	dirs := map[string]string{}
	for name, layers := range map[string][]images.Blob{
		"app:1": {base, large("app")}, "rebuilt:1": {large("first build")}, "rebuilt:2": {large("other build")},
	} {
		dirs[name] = filepath.Join(shared, strings.Replace(name, ":", "-", 1))
		must(0, images.WriteImage(dirs[name], images.Image{Config: config, Layers: layers}))
	}
	return dirs
})

func newSession(t *testing.T) *session {
	s := &session{t: t, dir: must(os.MkdirTemp(shared, "session-"))}
	s.registry = must(registry.StartProxy(must(registry.NewHandler(t.TempDir(), registry.Options{Referrers: true}))))
	t.Cleanup(s.close)
	host := s.registry.Addr
	for name, dir := range layouts() {
		must(registry.Push(t.Context(), host+"/"+name, dir, ""))
	}
	must(0, errors.Join(os.Mkdir(s.dir+"/bin", 0o755), os.Mkdir(s.dir+"/home", 0o755)))
	s.env = []string{
		"PATH=" + s.dir + "/bin:/usr/bin:/bin:/usr/sbin:/sbin", "HOME=" + s.dir + "/home", "LC_ALL=C",
		"MUSTER_STORE_DIR=" + s.dir + "/store", "MUSTER_STORE_QUOTA=1GiB", "MUSTER_AGENT_SOCKET=" + s.dir + "/socket",
		"REG=" + host, "APP=" + host + "/app:1", "V1=" + host + "/rebuilt:1", "V2=" + host + "/rebuilt:2", "LAYOUT=" + layouts()["app:1"],
	}
	return s
}

func (s *session) close() {
	mounts, _ := mountinfo.GetMounts(mountinfo.PrefixFilter(s.dir))
	for _, m := range slices.Backward(mounts) {
		s.t.Errorf("%s is still mounted", m.Mountpoint)
		_ = unix.Unmount(m.Mountpoint, unix.MNT_DETACH)
	}
	_ = s.registry.Close()
}

// An outcome is what a script can see of a line. Standard error is for people, and only shown.
type outcome struct {
	line, stdout, stderr string
	code                 int
}

// run runs each line of a script in a shell of its own.
func (s *session) run(binary, script string) (list []outcome) {
	_ = os.Remove(s.dir + "/bin/muster")
	must(0, os.Symlink(binary, s.dir+"/bin/muster"))
	portable := strings.NewReplacer(s.dir, "DIR", s.registry.Addr, "REG")
	for line := range strings.Lines(strings.TrimSpace(script)) {
		ctx, cancel := context.WithTimeout(s.t.Context(), 2*time.Minute)
		var stdout, stderr bytes.Buffer
		cmd := exec.CommandContext(ctx, "/bin/sh", "-c", line)
		cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr, cmd.WaitDelay = s.dir+"/home", s.env, &stdout, &stderr, 10*time.Second
		err := cmd.Run()
		cancel()
		if exit, ok := errors.AsType[*exec.ExitError](err); err != nil && (!ok || !exit.Exited()) {
			s.t.Fatalf("%s: %s: %v: %s", binary, line, err, &stderr)
		}
		list = append(list, outcome{strings.TrimSpace(line), portable.Replace(stdout.String()), stderr.String(), cmd.ProcessState.ExitCode()})
	}
	return list
}

// differences lists what a script would miss of an outcome. JSON may have more fields now.
func differences(before, now outcome) []string {
	var old, current any
	switch {
	case before.code != now.code:
		return []string{fmt.Sprintf("exit code %d (%.300s) is now %d (%.300s)", before.code, before.stderr, now.code, now.stderr)}
	case json.Unmarshal([]byte(before.stdout), &old) == nil && json.Unmarshal([]byte(now.stdout), &current) == nil:
		return changedValues("", old, current, strings.HasSuffix(before.line, "# varies"))
	case before.stdout != now.stdout:
		return []string{fmt.Sprintf("the output\n%s\nis now\n%s", before.stdout, now.stdout)}
	}
	return nil
}

// measured matches the paths of JSON values that depend on time, on the version or on how well it works. Only their types
// must stay.
var measured = regexp.MustCompile(`(?i)\.(took|\w*seconds|pid|version|tool|fetched|server|origin_bytes|used|created|\w*free|inodes|last_use|alloc|unique|freed|files|text|places\[\]\.size)\b`)

// omittedIfEmpty matches the paths of an estimate's values that are left out when they are empty or zero.
var omittedIfEmpty = regexp.MustCompile(`\.(main_cause|background_egress_bytes)$`)

func changedValues(path string, before, now any, varies bool) (list []string) {
	varies = varies || measured.MatchString(path)
	if varies && now == nil && omittedIfEmpty.MatchString(path) {
		return nil
	}
	if before != nil && fmt.Sprintf("%T", before) != fmt.Sprintf("%T", now) {
		return []string{fmt.Sprintf("%s was %.100v, and is now %.100v", path, fmt.Sprint(before), fmt.Sprint(now))}
	}
	switch before := before.(type) {
	case nil:
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(before)) {
			list = append(list, changedValues(path+"."+key, before[key], now.(map[string]any)[key], varies)...)
		}
	case []any:
		now := now.([]any)
		if len(now) != len(before) && !varies {
			return []string{fmt.Sprintf("%s had %d items, and now has %d", path, len(before), len(now))}
		}
		for i := range min(len(before), len(now)) {
			list = append(list, changedValues(path+"[]", before[i], now[i], varies)...)
		}
	default:
		if before != now && !varies {
			return []string{fmt.Sprintf("%s was %v, and is now %v", path, before, now)}
		}
	}
	return list
}

func TestDifferences(t *testing.T) {
	before := outcome{stdout: `{"a": [1, {"b": "x"}], "took": 1}`}
	for now, want := range map[outcome]int{
		{stdout: `{"a": [1, {"b": "x", "new": 1}], "took": 2}`}: 0,
		{stdout: `{"a": [2, {"b": "y"}], "took": "2s"}`}:        3,
		{stdout: `{"a": [1]}`}:                                  2,
		{stdout: "text"}:                                        1,
		{stdout: before.stdout, code: 1}:                        1,
	} {
		if got := differences(before, now); len(got) != want {
			t.Errorf("%+v: %q", now, got)
		}
	}
}
