package api

import (
	"errors"
	"strings"
	"testing"
)

const (
	added    = `{"type":"ADDED","object":{"metadata":{"name":"a","resourceVersion":"2"}}}`
	bookmark = `{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"7"}}}`
	expired  = `{"type":"ERROR","object":{"kind":"Status","status":"Failure","code":410}}`
)

func TestEvents(t *testing.T) {
	c := Cache[Pod]{objects: map[string]Pod{}}
	if version, err := c.apply(strings.NewReader(added+bookmark), "1"); version != "7" || err != nil || len(c.objects) != 1 {
		t.Errorf("version %q, %v, %v", version, err, c.objects)
	}
	if _, err := c.apply(strings.NewReader(expired), "7"); !errors.Is(err, errExpired) {
		t.Error(err)
	}
	if _, err := c.apply(strings.NewReader(added[:30]), "7"); err == nil {
		t.Error("a truncated event was accepted")
	}
}

func FuzzEvents(f *testing.F) {
	f.Add(added + bookmark + expired)
	f.Fuzz(func(t *testing.T, events string) {
		c := Cache[Pod]{objects: map[string]Pod{}}
		_, _ = c.apply(strings.NewReader(events), "1")
		for name, pod := range c.objects {
			if pod.Name != name {
				t.Errorf("%q is stored as %q", pod.Name, name)
			}
		}
	})
}
