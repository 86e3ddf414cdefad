package apptainer

import (
	"os"
	"reflect"
	"strings"
	"testing"
)

func write(t *testing.T, file, text string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o755); err != nil {
		t.Fatal(err)
	}
}

func defaultConfig(Site) string { return "" }

func TestChosenConfigReplacesTheSites(t *testing.T) {
	dir := t.TempDir()
	write(t, dir+"/site.conf", "bind path = /site\nuser bind control = no")
	write(t, dir+"/own.conf", "bind path = /a\nbind path = /b:/c\nallow setuid = no")
	got, err := ReadSite("APPTAINER_CONF_FILE="+dir+"/site.conf", func(Site) string { return dir + "/own.conf" })
	if want := (Site{Binds: BindRules{Paths: []string{"/a", "/b:/c"}}}); !reflect.DeepEqual(got, want) || err != nil {
		t.Errorf("%+v, %v", got, err)
	}
}

func TestReadsSiteRestrictions(t *testing.T) {
	for _, tt := range []struct {
		setuid, conf, ecl string
		want              Site
	}{
		{"0", "# limit container owners = a\nallow container dir = yes\nlimit container paths =\n", "activated = false", Site{}},
		{"1", "", "", Site{Setuid: true}},
		{"0", "oci mode = yes\nmksquashfs procs = 4\nmksquashfs mem = 1g", "", Site{OCIMode: true, Limits: Limits{4, 1 << 30}}},
		{"1", "allow setuid = no", "", Site{}},
		{"0", "\ufefflimit  container paths=/images\r\n", "", Site{Restricted: "limit container paths"}},
		{"0", "\tallow container dir = no\n", "", Site{Restricted: "allow container dir"}},
		{"0", "", "activated = true\n[[execgroup]]\nmode = 'whitelist'", Site{Restricted: "the execution control list"}},
	} {
		for _, prefix := range []string{"APPTAINER", "SINGULARITY"} {
			dir := t.TempDir()
			tt.want.Singularity = prefix == "SINGULARITY"
			write(t, dir+"/a.conf", tt.conf)
			write(t, dir+"/ecl.toml", tt.ecl)
			buildcfg := strings.ReplaceAll("@_CONFDIR="+dir+"\n@_CONF_FILE="+dir+"/a.conf\n@_SUID_INSTALL="+tt.setuid+"\n", "@", prefix)
			if got, err := ReadSite(buildcfg, defaultConfig); !reflect.DeepEqual(got, tt.want) || err != nil {
				t.Errorf("%+v: %+v, %v", tt, got, err)
			}
		}
	}
	if _, err := ReadSite("unknown command", defaultConfig); err == nil {
		t.Error("a site without a configuration file is taken as unrestricted")
	}
}

func FuzzSettings(f *testing.F) {
	f.Add("allow setuid = yes\n# a = b\n")
	f.Fuzz(func(t *testing.T, text string) {
		if l, _ := parseLimits(text, text); l.Cores < 0 || l.Memory < 0 || parseRelease(text) < 0 {
			t.Errorf("limits %+v, release %d", l, parseRelease(text))
		}
		for key, value := range settings(text) {
			if value == "" || strings.HasPrefix(key, "#") || strings.Contains(key+value, "\n") {
				t.Errorf("%q = %q", key, value)
			}
		}
	})
}
