package enroll

import (
	"os"
	"testing"
)

func TestSlurmKeys(t *testing.T) {
	with := func(name, text string) SlurmKey {
		dir := t.TempDir()
		if err := os.WriteFile(dir+"/"+name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return SlurmKey(dir)
	}
	const a, b = `{"k": "YWFhYWFhYWFhYWFhYWFhYQ"`, `{"k": "YmJiYmJiYmJiYmJiYmJiYg"`
	set := func(keys string) SlurmKey { return with("slurm.jwks", `{"keys": [`+keys+`}]}`) }
	for name, tt := range map[string]struct {
		node, issuer SlurmKey
		accepted     bool
	}{
		"the same key":    {with("slurm.key", a), with("slurm.key", a), true},
		"another key":     {with("slurm.key", a), with("slurm.key", b), false},
		"empty files":     {with("slurm.key", ""), with("slurm.key", ""), false},
		"the default key": {set(a + "}," + b + `, "use": "default"`), set(b), true},
		"a second key":    {set(b), set(a + "}," + b), true},
		"an expired key":  {set(b), set(a + "}," + b + `, "exp": 1`), false},
	} {
		credential, _ := tt.node.encode(message{Kind: kindRequest, Name: "n1"})
		if got, err := tt.issuer.decode(credential, kindRequest); (got.Name == "n1") != tt.accepted {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
		if _, err := tt.node.decode(credential, kindResponse); err == nil {
			t.Errorf("%s: a request passes for its response", name)
		}
	}
}
