package e2e

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/tools"
)

var conversionSeeds = flag.Uint64("conversion-seeds", 4, "how many images TestConversionMatchesApptainer generates")

// A conversion is a directory with Apptainer's SIF of an image, own.sif, and muster's, new.sif.
type conversion struct {
	apptainerUser
	work, ref string
}

func convertWithBoth(t *testing.T, name string, img images.Image) conversion {
	c := conversion{newApptainerUser(t), tempDir(t, somebody), made(t, name, img)}
	c.env = append(c.env, "REF="+c.ref)
	c.output(`umask 002; apptainer pull own.sif docker://$REF; "$MUSTER" pull $REF new.sif`)
	return c
}

func (c conversion) output(script string) string {
	c.t.Helper()
	r := c.bash(c.work, "set -eo pipefail; "+script)
	if r.code != 0 {
		c.t.Fatalf("%s: %+v", script, r)
	}
	return r.stdout
}

// same runs a script with each of the files as $F.
func (c conversion) same(script string) {
	c.t.Helper()
	if want, got := c.output("F=own.sif; "+script), c.output("F=new.sif; "+script); got != want {
		c.t.Errorf("%s\n--- Apptainer's file\n%s\n--- muster's\n%s", script, want, got)
	}
}

func someOf(rng *rand.Rand, most int, from ...string) (some []string) {
	for range rng.IntN(most + 1) {
		some = append(some, from[rng.IntN(len(from))])
	}
	return some
}

// oddImage generates an image whose command is env, so its output shows the arguments and the environment.
// ENV has none of the characters that Apptainer alters before 1.5.
func oddImage(t *testing.T, rng *rand.Rand, seed uint64) images.Image {
	programs := []string{"/usr/bin/env"}
	if seed%2 == 1 {
		programs = append(programs, "/bin/sh")
	}
	files, err := images.Programs(programs...)
	if err != nil {
		t.Fatal(err)
	}
	words := func(prefix string) []string {
		values := someOf(rng, 5, "", "a  b", "it's", `"q"`, "$HOME", "`x`", "$(x)", `a\b`, `end\`, "*", "~", "two\nlines", "é", "a;b#", "{a,b}")
		for i, v := range values {
			values[i] = fmt.Sprint(prefix, i, "=", v)
		}
		return values
	}
	config := images.RunConfig{Env: someOf(rng, 14, "PATH=/opt/bin", "PATH=/usr/bin:/x y", "PATH=", "A=1", "A=2", "A=", "BARE", "HOST=", "HOST=image",
		"HOME=/image", "PS1=image> ", "a.b=1", "1X=1", "Q=it's  * {}", `D=say "x"`, "E=a=é", "LD_LIBRARY_PATH=/opt/lib", "UID=1000", "LANG=C.UTF-8")}
	switch seed % 3 {
	case 0:
		config.Entrypoint, config.Cmd = append([]string{"env"}, words("ENTRY")...), words("CMD")
	case 1:
		config.Cmd = append([]string{"env"}, words("CMD")...)
	case 2:
		config.Entrypoint = append([]string{"/usr/bin/env"}, words("ENTRY")...)
	}
	files = append(files, images.File("scif/apps/one/bin/x", ""), images.File("scif/apps/one/lib/x", ""),
		images.File("scif/apps/one/scif/env/90-environment.sh", "export APP=one\n"))
	if seed%4 == 3 { // made from a sandbox
		for _, name := range []string{"runscript", "env/10-docker2singularity.sh", "env/90-environment.sh", "env/91-environment.sh"} {
			files = append(files, images.File(".singularity.d/"+name, "export OLD=$OLD:"+name+"\n"))
		}
		config.Cmd = []string{"env", "-u", "/etc/rc"}
	}
	return images.Image{Config: config, Layers: []images.Blob{images.Layer(files...)}}
}

// TestConversionMatchesApptainer runs generated images from Apptainer's SIF, from muster's, and behind the wrapper.
func TestConversionMatchesApptainer(t *testing.T) {
	varying := regexp.MustCompile(`(?m)^(_|MUSTER_APPTAINER|MODULES_SITECONFIG|LMOD_PACKAGE_PATH|__LMOD_\w+|(APPTAINER|SINGULARITY)_(CONTAINER|NAME|CACHEDIR))=.*\n`)
	for seed := range *conversionSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			rng := rand.New(rand.NewPCG(seed, 1))
			img := oddImage(t, rng, seed)
			c := convertWithBoth(t, fmt.Sprint("odd-", seed), img)
			for i, verb := range []string{"run", "run", "run --no-eval", "exec --app one"} {
				line := slices.Concat([]string{"f() { :; }; export -f f; env x.y-z=1 HOST=host PS1=host"},
					someOf(rng, 3, "APPTAINERENV_PREPEND_PATH=/a", "APPTAINERENV_APPEND_PATH=/z", "APPTAINERENV_A=user", "BARE=host", "APPTAINER_CLEANENV=1"),
					[]string{"apptainer", verb, "$F"})
				if i%2 == 1 || i == 2 && rng.IntN(2) == 0 {
					line = slices.Concat(line, []string{"env"}, someOf(rng, 4, `'V=$HOST  *'`, `'W=$(echo x)'`, `'X="y"'`, `"Y=it's"`, `'Z=a\\b'`))
				}
				run := func(setUp string) []string {
					return slices.Sorted(strings.Lines(varying.ReplaceAllString(c.output(setUp+"\n"+strings.Join(line, " ")), "")))
				}
				want, setUps := run("F=own.sif"), []string{"F=new.sif"}
				if i == 0 {
					setUps = append(setUps, activate+"export APPTAINER_CACHEDIR=$HOME/empty; F=docker://$REF")
				}
				for _, setUp := range setUps {
					if got := run(setUp); !slices.Equal(got, want) {
						t.Errorf("%q\n%s; %s\nmissing: %q\nextra: %q", img.Config, setUp, line, onlyIn(want, got), onlyIn(got, want))
					}
				}
			}
		})
	}
}

func onlyIn(a, b []string) []string {
	return slices.DeleteFunc(slices.Clone(a), func(line string) bool { return slices.Contains(b, line) })
}

func TestConversionMetadata(t *testing.T) {
	c := convertWithBoth(t, "described", images.Image{
		Config: images.RunConfig{
			Env: []string{"PATH=/bin", "A=b c"}, Cmd: []string{"/tool", "it's"}, WorkingDir: "/w", User: "7",
			Labels: map[string]string{"own": "<\"é\">", "org.label-schema.schema-version": "0"},
		},
		Layers: []images.Blob{images.Layer(images.Dir(".singularity.d"),
			images.Dir("scif"), images.Dir("scif/apps"), images.Dir("scif/apps/one"), images.Dir("scif/apps/one/scif"),
			images.File("tool", "x").Xattr("user.a", "b"), images.File(".singularity.d/runscript.help", "help\n"),
			images.File("scif/apps/one/scif/runscript", "one\n"))},
	})
	c.same(`stat -c %a $F; apptainer sif list $F | cut -sd'|' -f1-3,5; apptainer sif dump 1 $F; apptainer sif dump 3 $F
		for id in 1 2 3 4; do apptainer sif info $id $F | sed -n /Name/p; done
		apptainer inspect --deffile --helpfile --list-apps $F; apptainer inspect --app one --runscript $F
		apptainer inspect --environment --runscript $F | grep -E '^(===|export|OCI_)'`)

	labels := func(file string) map[string]string {
		var all struct {
			Data struct {
				Attributes struct{ Labels map[string]string }
			}
		}
		if err := json.Unmarshal([]byte(c.output("apptainer inspect --json "+file)), &all); err != nil {
			t.Fatal(err)
		}
		labels := all.Data.Attributes.Labels
		const date = "org.label-schema.build-date"
		labels[date] = regexp.MustCompile(`[^_:]+`).ReplaceAllString(labels[date], "x")
		maps.DeleteFunc(labels, func(name, _ string) bool { // these depend on Apptainer's version
			return strings.HasSuffix(name, ".apptainer.version") || strings.HasPrefix(name, "org.opencontainers.image.")
		})
		return labels
	}
	if want, got := labels("own.sif"), labels("new.sif"); !maps.Equal(got, want) {
		t.Errorf("labels are %q, want %q", got, want)
	}

	got := c.output(`export SOURCE_DATE_EPOCH=1700000000; "$MUSTER" pull $REF 1.sif; GOMAXPROCS=1 "$MUSTER" pull $REF 2.sif
		cmp 1.sif 2.sif; apptainer inspect 1.sif`)
	if !strings.Contains(got, "build-date: Tuesday_14_November_2023_22:13:20_UTC") || !strings.Contains(got, "base.digest: sha256:") {
		t.Errorf("with SOURCE_DATE_EPOCH:\n%s", got)
	}
	// Concurrent pulls to one file rely on this.
	c.output(`cmp <(apptainer sif dump 4 new.sif) <(apptainer sif dump 4 1.sif)`)
	c.same(`apptainer sif dump 4 $F >$F.sqsh; unsquashfs -ll $F.sqsh | awk '/squashfs-root/ { print $1, $2, $6, $8 }'`)
}

func TestConversionSize(t *testing.T) {
	rng, noise := rand.New(rand.NewPCG(1, 1)), make([]byte, 200<<10)
	rand.NewChaCha8([32]byte{}).Read(noise)
	for name, kind := range map[string]struct {
		files   int
		content func(i int) string
	}{
		"tiny": {3000, func(i int) string { return fmt.Sprintln(i) }},
		"text": {1000, func(i int) string {
			return fmt.Sprint(i, someOf(rng, 300, "import", "def", "self", "return\n", "(x)", "    "))
		}},
		"copies": {20, func(i int) string { return string(noise[i%2*len(noise)/2:]) }},
	} {
		t.Run(name, func(t *testing.T) {
			var files []images.Entry
			rng = rand.New(rand.NewPCG(1, 1))
			for _, i := range rng.Perm(kind.files) {
				files = append(files, images.File(fmt.Sprintf("d%d/file-%d", i%10, i), kind.content(i)))
			}
			c := convertWithBoth(t, "size-"+name, images.Image{Layers: []images.Blob{images.Layer(files...)}})
			var own, written int
			_, err := fmt.Sscan(c.output(`for f in own new; do apptainer sif dump 4 $f.sif | wc -c; done`), &own, &written)
			t.Logf("%d bytes, against Apptainer's %d", written, own)
			if err != nil || written*10 > own*12 {
				t.Errorf("more than 1.2 times the size: %v", err)
			}
		})
	}
}

// TestOldUnsquashfs unpacks a pulled SIF and a mounted squashfs with the version that RHEL 9 has.
func TestOldUnsquashfs(t *testing.T) {
	h, ref, old := newHost(t, 0), coreutilsImage(t), tools.Dir(t, "squashfs-4.4")+"/bin/unsquashfs"
	h.must("pull", ref, h.dir+"/a.sif")
	h.must("mount", "--squashfs", ref, h.dir+"/lazy")
	defer h.must("umount", h.dir+"/lazy")
	for _, file := range []string{h.dir + "/a.sif", h.dir + "/lazy/image.sqsh"} {
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		out, err := h.sh(fmt.Sprintf(`set -e; cd %s; %s -o %d -d old %s; unsquashfs -o %[3]d -d new %[4]s
			diff -r --no-dereference old new; cmp old/bin/bash /bin/bash`, tempDir(t, 0), old, strings.Index(string(content), "hsqs"), file))
		if err != nil {
			t.Errorf("%s: %v: %s", file, err, out)
		}
	}
}
