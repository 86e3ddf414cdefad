package flux

import (
	"encoding/json"
	"fmt"

	"github.com/muster-hpc/muster/jobhooks"
)

// Options returns every muster.KEY of the jobspec as text. Shell options (-o) override system attributes. Flux stores
// values that look like numbers or booleans as such, and a bare -o muster.KEY as 1. Errors wrap ErrImage.
func (s *Spec) Options() (map[string]string, error) {
	if _, err := s.Ask(); err != nil {
		return nil, err
	}
	options := map[string]string{}
	for _, raw := range []json.RawMessage{s.Attributes.System.Muster, s.Attributes.System.Shell.Options.Muster} {
		var values map[string]json.RawMessage
		_ = json.Unmarshal(raw, &values) // absent, or Ask has checked it
		for key, value := range values {
			text := string(value)
			if value[0] == '{' || value[0] == '[' || text == "null" || value[0] == '"' && json.Unmarshal(value, &text) != nil {
				return nil, fmt.Errorf("%w: muster.%.40s must be a string, a number or a boolean", jobhooks.ErrImage, key)
			}
			options[key] = text
		}
	}
	return options, nil
}
