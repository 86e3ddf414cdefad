package e2e

import (
	"os"
	"os/exec"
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
