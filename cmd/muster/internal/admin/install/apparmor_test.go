package install

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestAppArmorProfileIsLoadedAndRemoved(t *testing.T) {
	a := AppArmor{Muster: "/opt/my muster/bin/muster", Hooks: SlurmHooks, root: t.TempDir()}
	if err := a.Apply(t.Context(), new(Change)); err == nil {
		t.Error("a profile was written for an AppArmor that cannot read it")
	}
	for file, text := range map[string]string{
		"etc/apparmor.d/abi/4.0": "", "sys/kernel/security/apparmor/profiles": "",
		"bin/apparmor_parser": "#!/bin/sh\necho \"$1\" >>\"$0.log\"\n",
	} {
		if err := new(Change).Write(filepath.Join(a.root, file), text+"\n", 0o755); err != nil {
			t.Fatal(err)
		}
	}
	t.Setenv("PATH", a.root+"/bin")
	if err := a.Apply(t.Context(), new(Change)); err != nil {
		t.Fatal(err)
	}
	file := a.root + "/etc/apparmor.d/muster"
	profile, _ := ReadOptional(file)
	for _, program := range []string{a.Muster, SlurmHooks + "/step"} {
		if !strings.Contains(profile, `"`+program+"\" flags=(unconfined) {\n  userns,") {
			t.Errorf("%s may not create user namespaces:\n%s", program, profile)
		}
	}
	if err := a.Apply(t.Context(), &Change{Undo: true}); err != nil || exists(file) {
		t.Errorf("after undo: %v, exists: %v", err, exists(file))
	}
	if log, _ := os.ReadFile(a.root + "/bin/apparmor_parser.log"); string(log) != "--replace\n--remove\n" {
		t.Errorf("apparmor_parser was called with %q", log)
	}
	a.Muster = "/opt/*/muster"
	if err := a.Apply(t.Context(), new(Change)); err == nil {
		t.Error("a path was used as a pattern")
	}
}
