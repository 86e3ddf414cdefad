package main

import (
	"strings"
	"testing"
)

func TestMessagesFollowTheVerdict(t *testing.T) {
	const events = `{"Action":"output","Package":"p","Test":"TestX","Output":"    x_test.go:1: the cause\n"}
{"Action":"output","Package":"p","Test":"TestX","Output":"--- FAIL: TestX (1.00s)\n"}
{"Action":"fail","Package":"p","Test":"TestX","Elapsed":1}
`
	var out strings.Builder
	new(tally).follow(strings.NewReader(events), &out)
	if !strings.HasSuffix(out.String(), "s\n--- FAIL: TestX (1.00s)\n    x_test.go:1: the cause\n") {
		t.Error(out.String())
	}
}
