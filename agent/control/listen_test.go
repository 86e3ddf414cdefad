package control_test

import (
	"os"
	"testing"

	"github.com/muster-hpc/muster/agent/control"
)

func TestListenDoesNotReplaceAFile(t *testing.T) {
	path := t.TempDir() + "/notes"
	if err := os.WriteFile(path, []byte("kept"), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := control.Listen(path)
	if text, _ := os.ReadFile(path); err == nil || string(text) != "kept" {
		t.Errorf("the file has %q, and the error is %v", text, err)
	}
}
