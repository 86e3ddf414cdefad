package peer

import (
	"encoding/json"
	"testing"
	"time"
)

// A node may enrol with an issuer of another version, which may read the tokens of a third.
func TestGoldenEnrolment(t *testing.T) {
	for golden, v := range map[string]any{
		`{"hash":"AQ==","expires":"2001-09-09T01:46:40Z"}`:        token{Hash: []byte{1}, Expires: time.Unix(1e9, 0).UTC()},
		`{"name":"n","secret":"s","key":"AQ=="}`:                  enrolment{Name: "n", Secret: "s", Key: []byte{1}},
		`{"CA":"AQ==","Cert":"Ag==","Gossip":"Aw==","Error":"e"}`: enrolled{CA: []byte{1}, Cert: []byte{2}, Gossip: []byte{3}, Error: "e"},
	} {
		if got, err := json.Marshal(v); err != nil || string(got) != golden {
			t.Errorf("%T: %s, %v", v, got, err)
		}
	}
}
