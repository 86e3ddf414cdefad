package hooks

import (
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/origin"
)

func TestImageInHomeDirectory(t *testing.T) {
	me, err := user.Current()
	if err != nil {
		t.Skip(err)
	}
	for _, own := range []string{"", "/the/agent's"} {
		t.Setenv("HOME", own)
		for image, want := range map[string]string{
			"~/app.sif": me.HomeDir + "/app.sif", "~/app.tar": me.HomeDir + "/app.tar",
			"oci-archive:~/app.tar": "oci-archive:" + me.HomeDir + "/app.tar", "./a~/app.sif": "/a~/app.sif",
		} {
			r, _ := newRunner(t, "SLURM_JOB_ID=3", "SLURM_JOB_UID="+me.Uid, "SLURM_JOB_GID=1", "SPANK_MUSTER_IMAGE="+image)
			if s, _, err := r.slurmJob(); err != nil || s.Image != want {
				t.Errorf("HOME=%s, %s: %q, %v", own, image, s.Image, err)
			}
		}
	}
}

func TestUnknownUserIsNotInRootsGroup(t *testing.T) {
	if who, ok := accountOf(t.Context(), 4000000123); ok || who.gid != noGroup {
		t.Errorf("%+v, %v", who, ok)
	}
}

func TestEnrootReference(t *testing.T) {
	for uri, want := range map[string]string{
		"docker://debian":                      "docker.io/library/debian:latest",
		"docker://ada@debian:12":               "docker.io/library/debian:12",
		"docker://$oauthtoken@nvcr.io#a/b:1":   "nvcr.io/a/b:1",
		"docker://ada@example.org@ghcr.io#a/b": "ghcr.io/a/b:latest",
		"docker://registry#a/b":                "registry#a/b:latest", // not Docker Hub's registry/a/b
		"docker://oci:/root":                   "",
		"docker:///etc/app.sif":                "",
		"docker://../../etc:1":                 "",
		"/etc/app.sif":                         "",
	} {
		ref, err := enrootReference(uri)
		if want == "" && err == nil || want != "" && (err != nil || ref.String() != want) {
			t.Errorf("%s: %v, %v", uri, ref, err)
		}
	}
}

func TestSavedContainerKeepsItsConfig(t *testing.T) {
	if testing.Short() {
		t.Skip("needs mksquashfs")
	}
	want := origin.Config{Env: []string{"A=it's $b"}, Entrypoint: []string{"/entry", "it's"}, Cmd: []string{"serve", "-v"}, WorkingDir: "/w"}
	dir := t.TempDir()
	tree, root, saved := dir+"/rootfs", dir+"/container", dir+"/saved.sqsh"
	config, err := json.Marshal(map[string]any{"config": want})
	if err := errors.Join(err, os.MkdirAll(tree+"/etc", 0o755), os.MkdirAll(root+"/etc", 0o755),
		os.WriteFile(filepath.Join(dir, agent.ConfigName), config, 0o644),
		os.WriteFile(tree+"/etc/environment", []byte("STALE=1\n"), 0o644),
		os.WriteFile(root+"/etc/environment", []byte("STALE=1\nADDED=2\n"), 0o644)); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("mksquashfs", root, saved, "-comp", "gzip")
	if err := addEnrootConfig(cmd, tree, root); err != nil {
		t.Fatal(err)
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	img, err := origin.OpenFile(origin.Reference{File: saved}, origin.FileOptions{}).Resolve(t.Context(), "")
	got := img.ConfigFile
	if err != nil || !slices.Equal(got.Entrypoint, want.Entrypoint) || !slices.Equal(got.Cmd, want.Cmd) || got.WorkingDir != "/w" ||
		!slices.Contains(got.Env, want.Env[0]) || !slices.Contains(got.Env, "ADDED=2") || slices.Contains(got.Env, "STALE=1") {
		t.Errorf("%+v, %v", got, err)
	}
}

func TestRevisionTellsBuildsOfEqualSizeAndTime(t *testing.T) {
	dir := t.TempDir()
	revision := func(name, content string, hosts ...string) string {
		time.Sleep(20 * time.Millisecond) // a tick of the file system's clock
		file := dir + "/" + name
		if err := errors.Join(os.WriteFile(file, []byte(content), 0o644), os.Chtimes(file, time.Time{}, time.Unix(1, 0))); err != nil {
			t.Fatal(err)
		}
		var s step
		s.Hosts = hosts
		return s.revision(file)
	}
	for _, hosts := range [][]string{{"n1"}, {"n1", "n2"}} {
		if revision("a.sqsh", "old", hosts...) == revision("a.sqsh", "new", hosts...) {
			t.Errorf("%v: a new build has the old revision", hosts)
		}
	}
	if !onSharedFileSystem(dir) && revision("a.sqsh", "new", "n1", "n2") != revision("copy.sqsh", "new", "n1", "n2") {
		t.Error("the nodes' own copies have different revisions")
	}
}
