package costmodel

import (
	"cmp"
	"strings"
	"testing"
)

func TestCatalogue(t *testing.T) {
	builtin := BuiltinCatalogue()
	for _, i := range builtin {
		if i.Price > 0 && (i.Date == "" || i.Source == "") || i.Date == "2024" && i.Price != cmp.Or(Instances[i.Name], i.Price) {
			t.Errorf("%+v has no provenance or disagrees with Instances", i)
		}
	}
	site, err := builtin.Override(strings.NewReader("Name;USD per hour;Cores\nStandard_HB176rs_v4;$4,50;\nours;1;8"), "site")
	if err != nil {
		t.Fatal(err)
	}
	want := Instance{Name: "HB176rs_v4", Provider: "azure", Cores: 176, Network: 80, Price: 4.5, Source: "site"}
	if got := site.Find("hb176rs_v4"); got != want || site.Find("ours").Cores != 8 || builtin.Find(want.Name) == want {
		t.Errorf("%+v", got)
	}
}
