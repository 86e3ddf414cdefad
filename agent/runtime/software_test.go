package runtime

import (
	"errors"
	"os"
	"os/exec"
	"path"
	"strings"
	"testing"
)

func TestNeededSoftware(t *testing.T) {
	image := t.TempDir()
	for file, text := range map[string]string{
		"/root/.venv/bin/python": "", "/root/.cache/hf/model.py": "", "/root/.local/lib/new/a.py": "", "/root/out/.gitkeep": "",
		"/env/90.sh": `export PATH="${HOME}/.venv/bin:$PATH"`, "/bin/start": "#!/bin/sh\nexec /root/.venv/bin/python",
		"/bin/other": "#!/bin/sh\n# /root/.venv/bin/python",
	} {
		if err := errors.Join(os.MkdirAll(image+path.Dir(file), 0o755), os.WriteFile(image+file, []byte(text), 0o755)); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(os.WriteFile(image+"/root/out.txt", nil, 0o644), os.Symlink("/root/.venv/bin/python", image+"/bin/linked")); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ args, env, own, want string }{
		{"python", ScriptsVariable + "=/env", "", "/root/.venv"},
		{"sh -c /bin/start", "", "", "/root/.venv"},
		{"start -o out", "HF_HOME=/root/.cache/hf", "", "/root/.venv"},
		{"other -o out/x", "PATH=/root/.local/bin:/bin", "", ""},
		{"python", "PATH=/root/.venv/bin", ".venv/share", ""},
		{"python", "PYTHONPATH=/root/.local/lib", ".local/share", "/root/.local/lib"},
		{"python", "PYTHONPATH=/root/.local/lib/new", ".local/lib/old", "/root/.local/lib/new"},
		{"sh -c linked >out.txt", "", "", "/root/.venv"},
		{"other -o out.txt", "HF_HOME=/root/.cache/hf", ".cache", ""},
		{"python", "PATH=/root/.venv/bin", ".venv/bin", ""},
	} {
		home := t.TempDir()
		host, err := os.Open(home)
		if err := errors.Join(err, os.MkdirAll(home+"/"+c.own, 0o755)); err != nil {
			t.Fatal(err)
		}
		defer host.Close()
		s := &stage{tree: image, root: image, jobDirs: []string{"/root"}, command: Command{Args: strings.Fields(c.args), Env: []string{c.env}, Dir: "/root"}}
		var mounted []string
		for _, dir := range s.softwareIn("/root", host, func() []string { return s.namedPaths("/root") }) {
			for _, e := range dir.entries {
				mounted = append(mounted, e.path)
				_ = e.source.Close()
			}
		}
		if got := strings.Join(mounted, " "); got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestAbandonedPlaceholders(t *testing.T) {
	dir := t.TempDir()
	host, err := os.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer host.Close()
	used, err := lockPlaceholder(host, "used", false)
	if err := errors.Join(err, createPlaceholderFile(dir+"/left"), createPlaceholderFile(dir+"/edited"),
		os.WriteFile(dir+"/edited", []byte(strings.ToUpper(placeholderText)), 0o644)); err != nil {
		t.Fatal(err)
	}
	defer used.release()
	if exec.Command("sh", dir+"/left").Run() == nil {
		t.Error("a placeholder runs as a script")
	}
	sweepPlaceholders(host, []string{"used", "left", "edited"})
	if left, err := os.ReadDir(dir); len(left) != 2 || left[0].Name() != "edited" || left[1].Name() != "used" {
		t.Errorf("the host has %v, %v", left, err)
	}
}
