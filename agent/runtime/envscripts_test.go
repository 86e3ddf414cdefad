package runtime

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"
)

func TestStartupSourcesEnvScripts(t *testing.T) {
	dir := t.TempDir()
	for name, script := range map[string]string{
		"10.sh": `export A=image B=image LD_LIBRARY_PATH="${LD_LIBRARY_PATH:-/image}"`,
		"90.sh": `set -eu -- lost; source /dev/null; export A="$A-$(echo computed)"`,
	} {
		if err := os.WriteFile(dir+"/"+name, []byte(script), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	c := Command{
		Args: []string{"/bin/sh", "-c", `echo "$A|$B|$LD_LIBRARY_PATH|$0|$MUSTER_ENV_SCRIPTS"`, "two words"},
		Env:  []string{"MUSTER_ENV_SCRIPTS=" + dir, "LD_LIBRARY_PATH=/drivers"},
	}
	c = (&Startup{Overrides: []string{"not.a.name=1", "B=$(user's)"}}).Wrap(c)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, c.Args[0], c.Args[1:]...)
	cmd.Env, cmd.WaitDelay = c.Env, time.Second
	if out, err := cmd.CombinedOutput(); err != nil || string(out) != "image-computed|$(user's)|/drivers:/image|two words|\n" {
		t.Errorf("printed %q, %v", out, err)
	}
}

// The SIFs that earlier releases wrote have no script that extends PATH.
func TestStartupExtendsPathWithoutScript(t *testing.T) {
	c := Command{
		Args: []string{"/bin/sh", "-c", `echo "$PATH"`},
		Env:  []string{"MUSTER_ENV_SCRIPTS=" + t.TempDir(), "PATH=/bin", "SING_USER_DEFINED_PREPEND_PATH=/a", "SING_USER_DEFINED_APPEND_PATH=/z"},
	}
	c = new(Startup).Wrap(c)
	cmd := exec.CommandContext(t.Context(), c.Args[0], c.Args[1:]...)
	cmd.Env = c.Env
	if out, err := cmd.CombinedOutput(); err != nil || string(out) != "/a:/bin:/z\n" {
		t.Errorf("printed %q, %v", out, err)
	}
}

func TestStartupKeepsShellOptions(t *testing.T) {
	startup := &Startup{Defaults: []string{"SHELLOPTS=errexit:pipefail:xtrace", "BASHOPTS=nullglob"}}
	c := startup.Wrap(Command{Args: []string{"/bin/bash", "-c", "echo /missing*; false | true 2>&-; echo went on"}})
	cmd := exec.CommandContext(t.Context(), c.Args[0], c.Args[1:]...)
	cmd.Env = c.Env
	out, err := cmd.CombinedOutput()
	if text := string(out); err == nil || !strings.HasPrefix(text, "+ echo\n\n") || strings.Contains(text, "went on") {
		t.Errorf("printed %q, %v", out, err)
	}
}

func TestStartupPrecedence(t *testing.T) {
	dir := t.TempDir()
	script := `source "$MUSTER_ENV_SCRIPTS/more" converted; export FIXED=image USER_SET=image`
	for name, text := range map[string]string{"10.sh": script, "more": `export CONVERTED="${CONVERTED:-$1}"`} {
		if err := os.WriteFile(dir+"/"+name, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	startup := &Startup{
		Defaults:  []string{"CONVERTED=host", "FIXED=host", "OWN=a 'b'\n$(c)", "TERM=xterm", "EMPTY=", "x;exit 3=1"},
		Overrides: []string{"USER_SET=user"},
	}
	c := startup.Wrap(Command{
		Args: []string{"/bin/sh", "-c", `echo "$CONVERTED|$FIXED|$OWN|$TERM|${EMPTY-unset}|$USER_SET|$MUSTER_DEFAULT_0"`},
		Env:  []string{"MUSTER_ENV_SCRIPTS=" + dir},
	})
	withoutBash := append([]string{"/bin/sh", "-c", loader, "muster"}, c.Args[4:]...)
	for _, args := range [][]string{c.Args, withoutBash} {
		cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
		cmd.Env = c.Env
		if out, err := cmd.CombinedOutput(); err != nil || string(out) != "converted|image|a 'b'\n$(c)|xterm||user|\n" {
			t.Errorf("printed %q, %v", out, err)
		}
	}
}

func TestLoginShellKeepsTheImagesPathAndDirectory(t *testing.T) {
	home, dir := t.TempDir(), t.TempDir()
	const profile = `set -eu; cd /; export APP=profile KEPT=profile PATH=/added:/usr/bin:/bin`
	if err := os.WriteFile(home+"/.profile", []byte(profile), 0o644); err != nil {
		t.Fatal(err)
	}
	c := (&Startup{Login: true, Overrides: []string{"KEPT=user"}}).Wrap(Command{
		Args: []string{"/bin/sh", "-c", `echo "$APP|$KEPT|$PATH|$(pwd)|$MUSTER_START_PATH"`},
		Env:  []string{"HOME=" + home, "PATH=/opt/conda/bin:/my tools/*:/usr/sbin:/usr/bin"},
	})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, c.Args[0], c.Args[1:]...)
	cmd.Env, cmd.Dir, cmd.WaitDelay = c.Env, dir, time.Second
	want := "profile|user|/opt/conda/bin:/my tools/*:/added:/usr/bin:/bin:/usr/sbin|" + dir + "|\n"
	if out, err := cmd.Output(); err != nil || !strings.HasSuffix(string(out), want) { // /etc/profile may print
		t.Errorf("printed %q, %v; want %q", out, err, want)
	}
}

func TestConvertedImageGetsTheStandardPath(t *testing.T) {
	for _, c := range []struct{ docker, own, want string }{
		{"export PATH=/opt/tool/bin:/usr/bin", "", "/opt/tool/bin:/usr/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin:/bin"},
		{"set -u; export PATH=", `export PATH="$PATH:/last"`, DefaultPath + ":/last"},
		{"export PATH=/opt/tool/bin", "export PATH=/only", "/only"},
	} {
		dir := t.TempDir()
		for name, text := range map[string]string{"10-docker2singularity.sh": c.docker, "90-environment.sh": c.own} {
			if err := os.WriteFile(dir+"/"+name, []byte(text), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		cmd := exec.CommandContext(t.Context(), "/bin/sh", "-c", loader, "muster", "/bin/sh", "-c", "echo $PATH")
		cmd.Env = []string{"MUSTER_ENV_SCRIPTS=" + dir}
		if out, err := cmd.CombinedOutput(); err != nil || string(out) != c.want+"\n" {
			t.Errorf("%+v: printed %q, %v", c, out, err)
		}
	}
}

// Apptainer 1.4.5 writes each value as Go quotes it after the shell's escapes. Later versions leave out the second step.
func TestScriptsGiveTheImagesValuesAndKeepTheDirectory(t *testing.T) {
	escape := strings.NewReplacer(`\`, `\\`, `"`, `\"`, "$", `\$`, "`", "\\`").Replace
	for version, quote := range map[string]func(string) string{
		"1.4.5": func(value string) string { return strconv.Quote(escape(value)) },
		"1.5.0": func(value string) string { return `"` + escape(value) + `"` },
	} {
		want := map[string]string{
			"JSON": `{"a":"\"b\""}`, "PROMPT": `\u@\\h \$ `, "TEMPLATE": "${PATH}/$x*$(", "TICK": "`", "LINES_OF": "a\n\tb\n", "ODD": `a"b`,
			"PLAIN": "it is", "SET": `a\b`,
		}
		image, dir, script := t.TempDir(), t.TempDir(), ""
		for name, value := range want {
			script += fmt.Sprintf("export %[1]s=\"${%[1]s:-%[2]s}\"\n", name, quote(value))
		}
		want["SET"], want["PWD"] = "before", dir
		for name, text := range map[string]string{
			"labels.json":                  "{\n\t\"org.label-schema.usage.apptainer.version\": \"" + version + "\"\n}",
			"env/10-docker2singularity.sh": script, "env/90-environment.sh": "cd /; cd() { :; }; set -eu",
		} {
			if err := errors.Join(os.MkdirAll(image+"/env", 0o755), os.WriteFile(image+"/"+name, []byte(text), 0o644)); err != nil {
				t.Fatal(err)
			}
		}
		c := Command{Args: []string{"/usr/bin/env", "-0"}, Env: []string{"MUSTER_ENV_SCRIPTS=" + image + "/env", "SET=before"}}
		c = new(Startup).Wrap(c)
		withoutBash := append([]string{"/bin/sh", "-c", loader, "muster"}, c.Args[4:]...)
		for _, args := range [][]string{c.Args, withoutBash} {
			cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
			cmd.Env, cmd.Dir = c.Env, dir
			out, err := cmd.Output()
			if err != nil {
				t.Fatal(err)
			}
			for name, value := range want {
				if got := Getenv(strings.Split(string(out), "\x00"), name); got != value {
					t.Errorf("%s: %s is %q, want %q", version, name, got, value)
				}
			}
		}
	}
}
