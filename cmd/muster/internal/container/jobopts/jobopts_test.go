package jobopts

import (
	"fmt"
	"os"
	"path"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/runtime"
)

func decode(t *testing.T, s string) []Setting {
	t.Helper()
	settings, err := Decode(s)
	if err != nil {
		t.Fatal(err)
	}
	return settings
}

func TestSlurmHeader(t *testing.T) {
	const file = "../../../../../jobhooks/slurm/spank/options.h"
	if os.Getenv("MUSTER_UPDATE_GOLDEN") != "" {
		if err := os.WriteFile(file, []byte(slurmHeader()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := os.ReadFile(file); err != nil || string(got) != slurmHeader() {
		t.Errorf("%s is out of date (%v): run this test with MUSTER_UPDATE_GOLDEN=1", file, err)
	}
}

func TestSpellingsAgree(t *testing.T) {
	want := Options{
		Image: "x", Ready: control.Mounted, Workdir: "/w", Env: []string{"A", "B"}, Name: "n", NameMode: "create",
		Save: "f", Writable: new(false), HideHome: true, RemapRoot: true, Entrypoint: true, dir: "/cwd",
		Binds: []runtime.Bind{{Source: "/cwd/a b", Target: "/a", ReadOnly: true, NoExec: true}, {Target: "/t", Tmpfs: true}},
	}
	const list = "IMAGE=x&BIND=./a%20b:/a:ro+noexec+rprivate&BIND=tmpfs:/t&@workdir=/w&@env=A,B&@name=n:create&@save=f&" +
		"@readonly&NOHOME&@remap-root&@entrypoint"
	for _, words := range [][4]string{
		{"image", "image-bind", "image-", "no-image-mount-home"},
		{"container-image", "container-mounts", "container-", "no-container-mount-home"},
		{"muster.image", "muster.bind", "muster.", "muster.mount-home=false"},
	} {
		text := strings.NewReplacer("IMAGE", words[0], "BIND", words[1], "@", words[2], "NOHOME", words[3]).Replace(list)
		want.Pyxis = words[0] == "container-image"
		if got, err := Parse(decode(t, text), "/cwd"); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s:\ngot  %+v, %v\nwant %+v", text, got, err, want)
		}
	}
}

func TestRootIsWritableOnlyOnRequest(t *testing.T) {
	for text, readOnly := range map[string]bool{
		"image=x": true, "image=x&image-remap-root": true, "image=x&container-mounts=/a": true, "muster.image=x&muster.writable=false": true,
		"image=x&image-writable": false, "image=x&image-name=n": false, "image=x&image-save=f": false, "container-image=x": false,
		"image-name=n&image-readonly": true, "container-image=x&container-readonly": true,
	} {
		if o, err := Parse(decode(t, text), "/"); err != nil || o.ReadOnly() != readOnly {
			t.Errorf("%s: read-only is %v, %v", text, o.ReadOnly(), err)
		}
	}
}

func TestRefused(t *testing.T) {
	for text, want := range map[string]string{
		"muster.imgae=x": "unknown option", "no-image=x": "unknown option", "muster.=x": "unknown option",
		"image=": "needs a value", "image-workdir=a%0Ab": "control character", "muster.readonly=maybe": "true or false",
		"container-mounts=/a:/b:shared": "not supported", "container-unshare=net": "not supported",
		"container-mounts=devpts:/b": "a source is", "container-mounts=/a:../b": "target", "image-bind=/a:/": "target",
		"container-mounts=/a,": "SRC", "container-env=A=1": "names of variables", "container-save=d/": "directory",
		"container-name=..": "not a path", "container-name=a/b": "not a path", "container-name=a:b": "flag",
		"image-mount=oras://r/m:1": "IMAGE:/PATH", "image-mount=m:/": "IMAGE:/PATH",
	} {
		if _, err := Parse(decode(t, text), "/"); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", text, err, want)
		}
	}
	for _, text := range []string{"container-readonly&container-writable", "no-image-entrypoint&image-entrypoint"} {
		if CheckConflicts(decode(t, text)) == nil {
			t.Errorf("%s is accepted", text)
		}
	}
}

func TestInherit(t *testing.T) {
	job := decode(t, "image=a&image-name=n&image-save=f&image-bind=/x,/y&image-mount=oras://r:5000/m:1:/m")
	o, err := Parse(Inherit(job, decode(t, "image=b&image-bind=/z:/y")), "/")
	binds := []runtime.Bind{{Source: "/x", Target: "/x"}, {Source: "/z", Target: "/y"}}
	if err != nil || o.Image != "b" || o.Name != "" || o.Save != "" || !slices.Equal(o.Binds, binds) ||
		!slices.Equal(o.Mounts, []Mount{{"oras://r:5000/m:1", "/m"}}) {
		t.Errorf("%+v, %v", o, err)
	}
}

func FuzzParse(f *testing.F) {
	f.Add("container-image=r%23a&container-mounts=./a:/b:ro+nofail,tmpfs:/t&image-mount=a:1:/m&image-name=n:exec")
	f.Fuzz(func(t *testing.T, text string) {
		settings, err := Decode(text)
		if err != nil || len(text) > maxEncoded/4 {
			return
		}
		if again := decode(t, Encode(settings)); !slices.Equal(again, settings) {
			t.Fatalf("%q became %q", settings, again)
		}
		o, err := Parse(settings, "/cwd")
		if err != nil {
			return
		}
		for _, b := range o.Binds {
			if !path.IsAbs(b.Target) || b.Target == "/" || b.Tmpfs == path.IsAbs(b.Source) {
				t.Fatalf("accepted %+v", b)
			}
		}
	})
}

// slurmHeader returns the table as rows of a C array, for jobhooks/slurm/spank/options.h.
func slurmHeader() string {
	var b strings.Builder
	b.WriteString("// Code generated from cmd/muster/internal/container/jobopts/table.go by its TestSlurmHeader. DO NOT EDIT.\n\n")
	for _, opt := range table {
		for _, name := range []string{opt.slurm(), opt.pyxis} {
			switch {
			case name == "":
				continue
			case opt.arg != "":
				fmt.Fprintf(&b, "OPTION(%q, %q, %q)\n", name, opt.arg, opt.help)
			default:
				fmt.Fprintf(&b, "FLAG(%q, %q)\n", name, opt.help)
			}
			if opt.negatable {
				fmt.Fprintf(&b, "FLAG(%q, %q)\n", "no-"+name, "do not "+opt.help)
			}
		}
	}
	return b.String()
}
