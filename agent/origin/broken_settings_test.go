package origin

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// A file that cannot be read whole may block or redirect a registry.
func TestBrokenSettingsAreAnError(t *testing.T) {
	const image, mirrored = "127.0.0.1:1/app:1", "[[registry]]\nlocation = '127.0.0.1:1'\n[[registry.mirror]]\nlocation = '127.0.0.1:2'\n"
	damages := map[string]func(path string) error{
		"syntax error": func(path string) error { return os.WriteFile(path, []byte("\nserver = 'unclosed\n"), 0o644) },
		"wrong value": func(path string) error {
			return os.WriteFile(path, []byte("capabilities = ['fly']\nregistry = 1\n"), 0o644)
		},
		"dangling link": func(path string) error { return os.Symlink("unmounted", path) },
	}
	for _, name := range []string{
		"registries.conf", ".config/containers/registries.conf.d/10.conf", ".config/containers/registries.conf.d",
		"certs.d/127.0.0.1:1/hosts.toml", "certs.d/_default/hosts.toml", "certs.d/127.0.0.1:2/hosts.toml",
	} {
		for kind, damage := range damages {
			t.Run(name+", "+kind, func(t *testing.T) {
				home := userWith(t, "", map[string]string{"registries.conf": mirrored})
				path := filepath.Join(home, name)
				if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.RemoveAll(path), damage(path)); err != nil {
					t.Fatal(err)
				}
				login := Static("127.0.0.1:1", Credential{Username: "ada", Password: "sesame"})
				c, newErr := New(Options{CertsDir: home + "/certs.d", Credentials: login})
				ref, parseErr := ParseReference(image)
				if err := errors.Join(newErr, parseErr); err != nil {
					t.Fatal(err)
				}
				_, err := c.Repository(ref)
				wantError(t, err, ErrUsage, filepath.Base(path))
				if !HasOwnMirror(ref) {
					t.Error("a pull would go to the agent, which does not read the user's files")
				}
				if got := c.Secrets(t.Context(), ref)[ref.Registry]; got != "ada:sesame" {
					t.Errorf("an agent that can read its own settings would get the credentials %q", got)
				}
			})
		}
	}
}
