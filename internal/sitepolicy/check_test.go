package sitepolicy

import (
	"os"
	"path/filepath"
	"testing"
)

func TestCheck(t *testing.T) {
	command := filepath.Join(t.TempDir(), "policy")
	if Check(command) == nil {
		t.Error("a missing program passes")
	}
	for text, runs := range map[string]bool{"#! /bin/sh -e\nexit 1": true, "#!/bin/sh\r\n": false, "#!/missing\n": false, "exit 0": false} {
		if err := os.WriteFile(command, []byte(text), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := Check(command); (err == nil) != runs {
			t.Errorf("%q: %v", text, err)
		}
	}
}
