package entry

import (
	"slices"
	"strings"
	"testing"
)

func FuzzParseGPUs(f *testing.F) {
	for request, want := range map[string]string{
		"all": "all", "2": "0 1", "count=1": "0", "device=2": "2", `"device=0,GPU-3a"`: "0 GPU-3a", "1,3": "1 3",
		"amd.com/gpu=1": "amd.com/gpu=1", "-1": "", "many": "", "device=": "", "all,capabilities=utility": "",
	} {
		if g, err := ParseGPUs(request); strings.Join(g.ids, " ") != want || (err != nil) != (want == "") {
			f.Errorf("%s: %q, %v; want %q", request, g.ids, err, want)
		}
		f.Add(request)
	}
	f.Fuzz(func(t *testing.T, request string) {
		if g, err := ParseGPUs(request); slices.Contains(g.ids, "") || err != nil && g.requested() {
			t.Errorf("%q, %v", g.ids, err)
		}
	})
}

func TestLibraryPath(t *testing.T) {
	var e Entry
	e.Drivers.Libraries = []string{nvidiaLibraries + "/libcuda.so.1"}
	for image, want := range map[string]string{
		"A=1":                                   "", // the job's own value stays
		"LD_LIBRARY_PATH=/stubs":                "LD_LIBRARY_PATH=" + nvidiaLibraries + ":/stubs",
		"LD_LIBRARY_PATH=/a:" + nvidiaLibraries: "",
	} {
		if got := strings.Join(e.Env([]string{image}), " "); got != want {
			t.Errorf("%s: %q, want %q", image, got, want)
		}
	}
}
