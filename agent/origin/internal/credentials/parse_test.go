package credentials

import (
	"slices"
	"testing"
)

const netrc = `# machine commented.example login a password b
machine nvcr.io login $oauthtoken password p#1 # comment
machine ecr.example login AWS password $(aws ecr get-login-password --region x)
machine split.example
  password "two \"words\""
  login machine
default login anybody password other
`

func TestParseNetrc(t *testing.T) {
	want := []machine{
		{"nvcr.io", "$oauthtoken", "p#1", false},
		{"ecr.example", "AWS", "$(aws ecr get-login-password --region x)", true},
		{"split.example", "machine", `two "words"`, false},
		{"", "anybody", "other", false},
	}
	if got := parseNetrc(netrc); !slices.Equal(got, want) {
		t.Errorf("got %+v", got)
	}
}

func FuzzParse(f *testing.F) {
	f.Add(netrc)
	f.Add(`{"auths":{"https://a.example/v1/":{"auth":"dTpw"}},"credHelpers":{"b":"c"}}`)
	f.Fuzz(func(t *testing.T, text string) {
		for _, m := range parseNetrc(text) {
			if m.expand && m.password[0] != '$' {
				t.Errorf("%q would be passed to the shell", m.password)
			}
		}
		c, _ := parseAuthConfig([]byte(text), true)
		if cred, err := c.stored(Query{Host: "a.example", Repository: "app"}); err != nil && cred != (Credential{}) {
			t.Error("a malformed entry yields credentials")
		}
	})
}
