package flux

import (
	"testing"

	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/site"
	"github.com/muster-hpc/muster/tests/registry"
)

// TestPMILibrary loads a library of the host in a container, as Open MPI 4 does. Of its two dependencies, the image has one.
func TestPMILibrary(t *testing.T) {
	n := newNode(t)
	const build = `lib() { name=$1 text=$2; shift 2
			echo "int puts(const char *); __attribute__((constructor)) static void f(void) { puts(\"$text\"); }" >lib.c
			cc -shared -fPIC -o $name lib.c -L. -Wl,--no-as-needed,-rpath,$PWD "$@"; }
		lib own image; lib libboth.so host; lib libhost.so host -lboth; lib libpmi.so pmi -lhost`
	out, err := site.Output(n.replayCommand(build))
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	entries, err := images.Programs("/bin/sh", "/bin/true")
	if err != nil {
		t.Fatal(err)
	}
	layout, ref := t.TempDir(), n.reg.Addr+"/rank:latest"
	layer := images.Layer(append(entries, images.File("usr/lib/libboth.so", n.read("home/own")))...)
	err = images.WriteImage(layout, images.Image{Layers: []images.Blob{layer}})
	if err == nil {
		_, err = registry.Push(t.Context(), ref, layout, "")
	}
	if err != nil {
		t.Fatal(err)
	}
	out, err = site.Output(n.replayCommand("FLUX_TASK_RANK=0 FLUX_JOB_SIZE=1 FLUX_PMI_LIBRARY_PATH=$PWD/libpmi.so " + binary +
		" run -q " + ref + " /bin/sh -c 'LD_PRELOAD=$FLUX_PMI_LIBRARY_PATH /bin/true'"))
	if err != nil || out != "image\nhost\npmi\n" {
		t.Errorf("%v: %s", err, out)
	}
}
