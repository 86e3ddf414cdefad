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
		"/root/.venv/bin/python": "", "/root/.cache/hf/model.py": "", "/root/.local/lib/a.py": "", "/root/out/.gitkeep": "",
		"/env/90.sh": `export PATH="${HOME}/.venv/bin:$PATH"`, "/bin/start": "#!/bin/sh\nexec /root/.venv/bin/python",
		"/bin/other": "#!/bin/sh\n# /root/.venv/bin/python",
	} {
		if err := errors.Join(os.MkdirAll(image+path.Dir(file), 0o755), os.WriteFile(image+file, []byte(text), 0o755)); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct{ args, env, own, want string }{
		{"python", ScriptsVariable + "=/env", "", "/root/.venv"},
		{"sh -c /bin/start", "", "", "/root/.venv"},
		{"start -o out", "HF_HOME=/root/.cache/hf", "", "/root/.venv"},
		{"other -o out/x", "PATH=/root/.local/bin:/bin", "", ""},
		{"python", "PATH=/root/.venv/bin", ".venv/share", "/root/.venv"},
		{"python", "PATH=/root/.venv/bin", ".venv/bin", ""},
	} {
		home := t.TempDir()
		host, err := os.Open(home)
		files, listErr := listBeneath(image, "/root")
		if err := errors.Join(err, listErr, os.MkdirAll(home+"/"+c.own, 0o755)); err != nil {
			t.Fatal(err)
		}
		defer host.Close()
		s := &stage{tree: image, root: image, command: Command{Args: strings.Fields(c.args), Env: []string{c.env}, Dir: "/root"}}
		if got := strings.Join(s.neededSoftware("/root", files, host), " "); got != c.want {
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
