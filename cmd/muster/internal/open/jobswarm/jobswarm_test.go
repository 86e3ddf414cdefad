package jobswarm

import (
	"bytes"
	"os"
	"sync"
	"testing"
)

func TestConcurrentTasksGetOneSecret(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", dir)
	secrets := make([][]byte, 16)
	var wg sync.WaitGroup
	for i := range secrets {
		wg.Go(func() { secrets[i], _ = Secret() })
	}
	wg.Wait()
	for _, s := range secrets {
		if len(s) != secretSize || !bytes.Equal(s, secrets[0]) {
			t.Fatalf("%x", secrets)
		}
	}
	if files, _ := os.ReadDir(dir + "/muster"); len(files) != 1 {
		t.Errorf("files: %v", files)
	}
	if err := os.Chmod(dir+"/muster/job-secret", 0o640); err != nil {
		t.Fatal(err)
	}
	if _, err := Secret(); err == nil {
		t.Error("a secret that others can read is used")
	}
}
