package jobhooks_test

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/jobhooks"
)

func TestMessageHasOneCauseAndOneRemedy(t *testing.T) {
	for _, x := range []struct {
		code       int
		text, want string
	}{
		{5, "reg/app:1: no TLS; if it really has none: --origin-plain-http reg", "reg/app:1: no TLS (node n1); try again later; if it persists, ask whether the node can reach the registry"},
		{5, "reg/app:1: no TLS; ask an administrator to add reg to origin.plain-http", "reg/app:1: no TLS (node n1); ask an administrator to add reg to origin.plain-http"},
		{7, "image reg/app:1: the cache on node n1 is too small; raise store.quota", "image reg/app:1: the cache on node n1 is too small; use another node or a smaller image, or ask for more space on this one"},
		{1, "node n10 is gone", "image reg/app:1: node n10 is gone (node n1); try again; if it persists, show this message to an administrator"},
		{4, "reg/app:1: denied; run docker login reg", "reg/app:1: denied (node n1); run docker login reg"},
		{3, "reg/app:1: no such platform; choose one with --platform", "reg/app:1: no such platform (node n1); check name and tag"},
		{2, "no such level; use --image-ready=warm", "image reg/app:1: no such level (node n1); use --image-ready=warm"},
	} {
		if got := jobhooks.Message(jobhooks.Job{Image: "reg/app:1", Here: "n1"}, jobhooks.Outcome{Code: x.code, Text: x.text}); got != "muster: "+x.want {
			t.Errorf("got  %s\nwant muster: %s", got, x.want)
		}
	}
}

func FuzzMessage(f *testing.F) {
	f.Add(strings.Repeat("x", 5000)+"; "+strings.Repeat("y", 5000), "n(1", uint8(3))
	f.Fuzz(func(t *testing.T, text, node string, code uint8) {
		o := jobhooks.Outcome{Code: 1 + int(code%9), Text: text}
		got := jobhooks.Message(jobhooks.Job{Image: "app", Here: node}, o)
		if got != jobhooks.Printable(got, 600) || !strings.HasSuffix(got, jobhooks.Remedy(o)) {
			t.Errorf("%q is too long, not printable, or has lost its remedy", got)
		}
	})
}

func TestFaultyNodeIsNotTheImagesFault(t *testing.T) {
	j := jobhooks.Job{Hosts: []string{"n1", "n2"}, Here: "n2", Restarts: 3}
	for _, code := range []int{1, 7, 8, 9} {
		if got := jobhooks.Judge(j, jobhooks.Outcome{Code: code}, jobhooks.Policy{Retries: 3, NodeFaulty: true}); got != jobhooks.Elsewhere {
			t.Errorf("exit code %d: %s", code, got)
		}
	}
}
