package mountd

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"testing"
)

// The processes of one mount, and the agent that keeps it, may be of different versions. Fields may be added, but never
// renamed, retyped or removed.
func TestEncodings(t *testing.T) {
	const start = `{"kind":"start","dir":"/d","request":"AQ==","linger":2,"ahead":3,"state":"BA==","again":true,"standby":true,` +
		`"mount":{"Name":"n","AllowOther":true,"Context":"c","Passthrough":true,"Helper":true},` +
		`"pid":5,"event":"Bg==","error":"e","code":7,"files":["f"]}`
	for golden, into := range map[string]any{
		start: new(message),
		`{"version":1,"slots":2,"start":` + start + `,"state":"Aw==","init":{"request":"BA==","reply":"BQ=="},` +
			`"conn":{"Major":6,"Minor":7,"Source":"s","User":8},"group":{"dir":"/g","home":"/h"}}`: new(mountState),
		`{"answered":1,"deaths":{"server":["2001-09-09T01:46:40Z"]}}`: new(crashLog),
	} {
		var want, got any
		decoder := json.NewDecoder(strings.NewReader(golden))
		decoder.DisallowUnknownFields()
		err := decoder.Decode(into)
		encoded, _ := json.Marshal(into)
		_, _ = json.Unmarshal([]byte(golden), &want), json.Unmarshal(encoded, &got)
		if err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%T: %v\n got %s\nwant %s", into, err, encoded, golden)
		}
	}
	kinds := fmt.Sprint([]kind{
		kindSoon, kindStart, kindBuilt, kindServe, kindServing, kindReady, kindEvent, kindFailed, kindEnd, kindEnded,
		kindAdopt, kindHere, kindUpgrade, kindKeep, kindKit, kindTie, kindFree, kindRefused,
	})
	if kinds != "[soon start built serve serving ready event failed end ended adopt here upgrade keep kit tie free refused]" {
		t.Errorf("kinds: %s", kinds)
	}
}
