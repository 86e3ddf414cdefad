package entry

import (
	"os"
	"testing"
)

func TestLibraryThatAManifestNamesByPath(t *testing.T) {
	manifest := t.TempDir() + "/nvidia_icd.json"
	if err := os.WriteFile(manifest, []byte(`{"ICD": {"library_path" : "/usr/lib64/libGLX_nvidia.so.0"}}`), 0o644); err != nil {
		t.Fatal(err)
	}
	var e Entry
	e.addNamedLibraries(manifest, []string{"/lib64/libcuda.so.1", "/lib64/libGLX_nvidia.so.0"})
	if len(e.Binds) != 1 || e.Binds[0].Source != "/lib64/libGLX_nvidia.so.0" || e.Binds[0].Target != "/usr/lib64/libGLX_nvidia.so.0" {
		t.Errorf("got %+v", e.Binds)
	}
}
