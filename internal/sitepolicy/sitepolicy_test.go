package sitepolicy

import (
	"context"
	"net/url"
	"os"
	"path"
	"strings"
	"testing"
	"time"
)

func TestOnlySuccessAllows(t *testing.T) {
	for script, want := range map[string]string{
		`test "$*" = "localhost/app sha256:1 7 sha256:2"`: "",
		"sleep 2 &": "",
		"seq 100000; echo 'not signed' >&2; false": "not signed",
		"exit 3":          "exit status 3",
		"kill -9 $$":      "killed",
		"sleep 600 | cat": "did not answer",
	} {
		command := t.TempDir() + "/policy"
		if err := os.WriteFile(command, []byte("#!/bin/sh\n"+script), 0o755); err != nil {
			t.Fatal(err)
		}
		limit := time.Minute
		if want == "did not answer" {
			limit = 100 * time.Millisecond
		}
		ctx, cancel := context.WithTimeout(t.Context(), limit)
		q := Question{"localhost/app", "sha256:1", 7, "sha256:2"}
		reason := q.Ask(ctx, command)
		cancel()
		if IsRefusal(q.Verdict(t.Context(), reason)) != (want != "") || !strings.Contains(reason, want) {
			t.Errorf("%s: got %q, want %q", script, reason, want)
		}
	}
	if reason := (Question{}).Ask(t.Context(), "/absent"); reason == "" {
		t.Error("a missing command allows images")
	}
}

// Registries and web servers redirect these names, which would pass a policy that compares prefixes.
func TestNamesThatLeadElsewhereAreRefused(t *testing.T) {
	for name, isAllowed := range map[string]bool{
		"localhost/site/app": true, "harbor#app": true, "localhost/site/a..b": true, "library://alpine:3.9": true, "library:///alpine": true,
		"http://localhost/site/.hidden/a%20b.sif?next=//a/../b": true,

		"localhost/site/../bad": false, "localhost//bad": false, "localhost/./bad": false, "localhost/bad/": false,
		"harbor#./bad": false, "harbor#/bad": false,
		"http://localhost/site/../bad.sif": false, "http://localhost/site/%2e%2e%2fbad.sif": false,
		"http://localhost/site/..;/bad.sif": false, `http://localhost/site/a\..\..\bad.sif`: false, "http://localhost/site/%zz": false,
	} {
		q := Question{Name: name}
		if !strings.Contains(name, "://") {
			q.Digest = "sha256:1"
		}
		if reason := q.Ask(t.Context(), "/bin/true"); (reason == "") != isAllowed {
			t.Errorf("%s: %q", name, reason)
		}
	}
}

func FuzzMayLeadElsewhere(f *testing.F) {
	f.Add("http://localhost/site/%2e%2e/bad.sif")
	f.Fuzz(func(t *testing.T, name string) {
		u, err := url.Parse(name)
		if err != nil || !strings.HasPrefix(name, "http://") || u.Path == "" || (Question{Name: name}).mayLeadElsewhere() {
			return
		}
		if path.Clean(u.Path) != u.Path {
			t.Errorf("%q is allowed, and has the path %q", name, u.Path)
		}
	})
}
