package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/tools"
)

// moduleSite has a module with a program, one without, and hooks of its own for both module systems.
var moduleSite = map[string]string{
	"real/apptainer":    "",
	"modules/apptainer": "#%Module\nprepend-path PATH $::env(HOME)/real\n",
	"modules/stack":     "#%Module\nprepend-path PATH /stack\nsetenv LMOD_PACKAGE_PATH $::env(HOME)/site\n",
	"site/SitePackage.lua": `local dir = os.getenv("LMOD_PACKAGE_PATH")
require("Hook").register("finalize", function() io.open(dir .. "/ran", "w"):close() end)
if os.getenv("BREAK") then require("posix").readlink = function(f) assert(not f:find(".real-", 1, true)) end end`,
	"site/own.tcl": `close [open $::env(HOME)/site/ran w]
if {[info exists ::env(BREAK)]} {rename ::muster::findProgram {}}`,
}

func TestLinksFollowModules(t *testing.T) {
	for system, init := range map[string]string{"lmod": "/lmod/lmod/init/bash", "modules": "/init/bash"} {
		t.Run(system, func(t *testing.T) {
			home := t.TempDir() + "/home"
			if err := os.Symlink(t.TempDir(), home); err != nil {
				t.Fatal(err)
			}
			for file, text := range moduleSite {
				dir, _, _ := strings.Cut(file, "/")
				if err := os.MkdirAll(home+"/"+dir, 0o755); err != nil {
					t.Fatal(err)
				}
				if err := os.WriteFile(home+"/"+file, []byte(text), 0o755); err != nil {
					t.Fatal(err)
				}
			}
			setUp := "source " + tools.Dir(t, system) + init + "\n" + `PATH=/none; export MODULEPATH=~/modules
activate() { eval "$("$MUSTER" activate --dir ~/"$1")"; }
show() { echo "${PATH//$HOME/}"; }
`
			const siteHooks = "export LMOD_PACKAGE_PATH=~/site MODULES_SITECONFIG=~/site/own.tcl; "
			for _, tt := range []struct{ script, want string }{
				{
					siteHooks + `activate links; command -v apptainer || module load apptainer; show
					test -e ~/site/ran; test ~/links/.real-singularity -ef ~/real/apptainer; module unload apptainer; show`,
					"/links:/real:/none /none",
				},
				{"module load apptainer; activate links; module load stack; show; module purge; show", "/links:/stack:/real:/none /none"},
				{"activate links; module load stack; show; module load apptainer; show", "/stack:/none /links:/real:/stack:/none"},
				{"module load apptainer; activate admin; activate links; module purge; show", "/none"},
				{
					`"$MUSTER" activate --dir ~/links --modulefile >~/modules/muster
					module load muster; module load apptainer; show; module unload muster; show`,
					"/links:/real:/none /real:/none",
				},
				{siteHooks + "activate links; export BREAK=1; module load apptainer; echo $LOADEDMODULES", "apptainer"},
			} {
				cmd := exec.Command("/bin/bash", "--norc", "-ec", setUp+tt.script)
				cmd.Env = []string{"HOME=" + home, "MUSTER=" + binary, "PATH=/usr/bin:/bin"}
				out, err := cmd.CombinedOutput()
				if err != nil || strings.Join(strings.Fields(string(out)), " ") != tt.want {
					t.Errorf("%s\n%v: got %q, want %q", tt.script, err, out, tt.want)
				}
			}
		})
	}
}

func TestActivateInOtherShells(t *testing.T) {
	shells := map[string]struct{ activate, quiet string }{
		"tcsh": {"eval \"`$MUSTER activate`\"", "-f"},
		"fish": {"$MUSTER activate | source", "--no-config"},
	}
	for system, inits := range map[string]string{"lmod": "/lmod/lmod/init/", "modules": "/init/"} {
		for shell, syntax := range shells {
			t.Run(system+"/"+shell, func(t *testing.T) {
				t.Parallel()
				home := t.TempDir()
				show := "/usr/bin/printenv PATH"
				for file, text := range moduleSite {
					noError(t, os.MkdirAll(filepath.Dir(home+"/"+file), 0o755))
					noError(t, os.WriteFile(home+"/"+file, []byte(text), 0o755))
				}
				lines := []string{
					"source " + tools.Dir(t, system) + inits + shell, "module use " + home + "/modules", syntax.activate, show,
					"module load apptainer", show, "module purge", show, "module load apptainer", syntax.activate, syntax.activate, "module load stack", show,
				}
				noError(t, os.WriteFile(home+"/script", []byte(strings.Join(lines, "\n")+"\n"), 0o644))
				cmd := exec.Command(shell, syntax.quiet, home+"/script")
				cmd.Env = []string{"HOME=" + home, "MUSTER=" + binary, "PATH=/usr/bin:/bin", "MODULES_SITECONFIG=" + home + "/site/own.tcl"}
				out, err := cmd.CombinedOutput()
				got := strings.NewReplacer(home+"/.local/share/muster/bin", "links", home, "").Replace(string(out))
				got = regexp.MustCompile(`:?[^:\n]*/bin\b`).ReplaceAllString(got, "") // the system's and the module system's
				if want := "\nlinks:/real\n\nlinks:/stack:/real\n"; err != nil || got != want {
					t.Errorf("%v: got %q, want %q", err, got, want)
				}
			})
		}
	}
}

func TestActivateSaysWhenItDoesNothing(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	noError(t, os.WriteFile(home+"/apptainer", nil, 0o755))
	for line, want := range map[string]string{
		`eval "$($MUSTER activate)"`:                          "PATH has neither apptainer nor singularity",
		`eval "$($MUSTER activate 2>~/log)"; cat ~/log`:       `\A\z`,
		`export MODULESHOME=/m; eval "$($MUSTER activate)"`:   `\A\z`,
		`PATH=~:$PATH; eval "$($MUSTER activate)"`:            `\A\z`,
		`PATH=~:$PATH; $MUSTER activate; true`:                `nothing is activated until .* eval "\$\(muster activate\)"`,
		`tcsh -fc '$MUSTER activate >~/a.sh'; head -1 ~/a.sh`: "(?m)^muster_links=",
		`tcsh -fc '$MUSTER activate | cat; true'`:             "(?m)^muster_links=",
		`fish --no-config -c 'echo ($MUSTER activate)'`:       "(?m)^source .*activate.fish",
		`$MUSTER activate >~/a.csh; cat ~/a.csh`:              "(?m)^source .*activate.csh",
	} {
		cmd := exec.Command("script", "--quiet", "--command", line, os.DevNull) // it provides a terminal
		cmd.Env = []string{"HOME=" + home, "MUSTER=" + binary, "PATH=/usr/bin:/bin", "SHELL=/bin/bash"}
		if out, err := cmd.CombinedOutput(); err != nil || !regexp.MustCompile(want).Match(out) {
			t.Errorf("%s: %v: got %q, want %q", line, err, out, want)
		}
	}
}
