package main

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/tools/sociv2"
	"github.com/muster-hpc/muster/tests/images"
)

func TestIndexPushSOCIv2(t *testing.T) {
	c := newCLI(t, 0, images.RunConfig{})
	_, ref := c.pushed()
	push := []string{"index", "push", ref, "--min-layer", "1", "--soci-v2-tag", "1-soci"}
	var r sociv2.Result
	if err := json.Unmarshal([]byte(c.ok(append(push, "--json")...)), &r); err != nil || r.Published != ref+"-soci" {
		t.Fatalf("%+v: %v", r, err)
	}
	if out := c.ok(push...); !strings.Contains(out, string(r.Digest)+" (unchanged)") {
		t.Errorf("second run: %s", out)
	}
	for image, format := range map[string]string{ref: "SOCI v1", r.Published: "SOCI v2"} {
		if out := c.ok("index", "list", image); strings.Count(out, "SOCI v") != 1 || !strings.Contains(out, format) {
			t.Errorf("%s: want %s:\n%s", image, format, out)
		}
	}
	if out := c.ok("run", r.Published, "cat", "/srv/file"); out != "content\n" {
		t.Errorf("read %q", out)
	}
	for _, args := range [][]string{{ref, "--soci-v2-tag="}, {"./app.sif", "--soci-v2-tag=1"}, {c.image, "--soci-v2-tag=1"}} {
		if _, errs, code := c.run(append([]string{"index", "push"}, args...)...); code != exitUsage {
			t.Errorf("%v: exit code %d: %s", args, code, errs)
		}
	}
}
