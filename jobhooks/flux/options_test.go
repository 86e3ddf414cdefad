package flux_test

import (
	"encoding/json"
	"errors"
	"maps"
	"testing"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

const optionsSpec = `{"attributes":{"system":{"muster":{"image":"a","name":7},
	"shell":{"options":{"muster":{"image":"b","readonly":1,"mount-home":false}}}}}}`

func TestOptions(t *testing.T) {
	var s flux.Spec
	if err := json.Unmarshal([]byte(optionsSpec), &s); err != nil {
		t.Fatal(err)
	}
	want := map[string]string{"image": "b", "name": "7", "readonly": "1", "mount-home": "false"}
	if got, err := s.Options(); err != nil || !maps.Equal(got, want) {
		t.Errorf("%v, %v", got, err)
	}
}

func FuzzOptions(f *testing.F) {
	f.Add([]byte(optionsSpec))
	f.Fuzz(func(t *testing.T, jobspec []byte) {
		var s flux.Spec
		_ = json.Unmarshal(jobspec, &s)
		if options, err := s.Options(); (options == nil) != errors.Is(err, jobhooks.ErrImage) {
			t.Errorf("%v, %v", options, err)
		}
	})
}
