package credprovider

import (
	"strings"
	"testing"
)

func TestOfK3s(t *testing.T) {
	root := t.TempDir()
	expect := func(wantConfig, wantDir string) {
		t.Helper()
		if config, dir := ofK3s(root, "/usr/local/bin/k3s agent\x00\x00"); config != wantConfig || dir != wantDir {
			t.Errorf("got %q and %q, want %q and %q", config, dir, wantConfig, wantDir)
		}
	}
	expect("", "")
	for _, file := range []string{k3sProviders + "/config.yaml", k3sProviders + "/bin/ecr", "/site.yaml", "/plugins/ecr"} {
		write(t, root+file, "")
	}
	expect(k3sProviders+"/config.yaml", k3sProviders+"/bin")
	write(t, root+k3sConfig, "\ufeffdebug: true\r\n"+configFlag+": /site.yaml\r\n")
	expect("/site.yaml", k3sProviders+"/bin")
	write(t, root+k3sConfig+".d/9.yml", "kubelet-arg+:\n- v=2\n- "+binDirFlag+"=/plugins\n")
	expect("/site.yaml", "/plugins")
}

func FuzzK3sFlags(f *testing.F) {
	f.Add("kubelet-arg+: [a=b]\ndebug: true")
	f.Fuzz(func(t *testing.T, text string) {
		for _, flag := range k3sFlags([]byte(text)) {
			if !strings.Contains(flag, "=") {
				t.Errorf("%q would take the next flag as its value", flag)
			}
		}
	})
}
