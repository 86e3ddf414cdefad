package cdi

import "testing"

func FuzzParse(f *testing.F) {
	const head = "cdiVersion: 0.7.0\nkind: x/y\ndevices:\n- name: a\n  containerEdits:\n    "
	for _, edits := range []string{"env: [A=1]", "hooks: [null]", "mounts: [~]", "deviceNodes: [{path: /dev/a}]"} {
		f.Add([]byte(head + edits))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		spec, err := parse(text)
		if err != nil {
			return
		}
		var in Injection
		if edits := &spec.Devices[0].ContainerEdits; in.add(edits) == nil && len(in.Hooks) != len(edits.Hooks) {
			t.Errorf("hooks were dropped: %+v", in)
		}
	})
}
