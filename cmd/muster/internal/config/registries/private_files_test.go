package registries

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// protectedRegistry starts a registry that requires a header or a client certificate. It returns an image, a configuration, and the
// file that has the secret, which all users can read.
func protectedRegistry(t *testing.T, kind string) (image string, cfg config.Config, secretFile string) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if kind == "header" && r.Header.Get("X-Api-Key") != "sesame" {
			w.WriteHeader(http.StatusUnauthorized)
		}
		_, _ = w.Write([]byte(`{"tags":["v1"]}`))
	}))
	if kind != "header" {
		server.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	}
	server.StartTLS()
	t.Cleanup(server.Close)
	host := server.Listener.Addr().String()
	cfg.Agent.Requests, cfg.Agent.RegistryNetworks, cfg.Origin.CertsDir = 4, []string{"127.0.0.1/32"}, t.TempDir()
	dir := filepath.Join(cfg.Origin.CertsDir, host)
	must(t, os.Mkdir(dir, 0o755))
	must(t, errors.Join(os.Chmod(filepath.Dir(cfg.Origin.CertsDir), 0o755), os.Chmod(cfg.Origin.CertsDir, 0o755), os.Chmod(dir, 0o755)))
	write := func(name string, content []byte) string {
		path := filepath.Join(dir, name)
		must(t, errors.Join(os.WriteFile(path, content, 0o644), os.Chmod(path, 0o644)))
		return path
	}
	write("ca.crt", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	if kind == "header" {
		return host + "/app", cfg, write("hosts.toml", []byte("ca = 'ca.crt'\n[header]\nX-Api-Key = 'sesame'\n"))
	}
	public, private, err := ed25519.GenerateKey(nil)
	must(t, err)
	certificate, err := x509.CreateCertificate(rand.Reader, new(x509.Certificate), new(x509.Certificate), public, private)
	must(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	must(t, err)
	write("node.cert", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}))
	if kind == "key in hosts.toml" {
		write("hosts.toml", []byte("ca = 'ca.crt'\nclient = [['node.cert', 'node.key']]\n"))
	}
	return host + "/app", cfg, write("node.key", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}))
}

func TestPrivateFilesServeOnlyThoseWhoCanReadThem(t *testing.T) {
	for _, kind := range []string{"header", "key in hosts.toml", "key beside the CA"} {
		for closed, mode := range map[string]os.FileMode{"file": 0o640, "directory": 0o750} {
			t.Run(kind+", private "+closed, func(t *testing.T) {
				image, cfg, file := protectedRegistry(t, kind)
				daemon, err := New(cfg, "test", nil)
				must(t, err)
				ask := func(repo origin.Repository, err error) error {
					must(t, err)
					_, err = repo.Tags(t.Context())
					return err
				}
				must(t, ask(daemon.ForJob(image, nil)))
				must(t, ask(daemon.ForMirror(image, origin.Credential{})))
				if secret := daemon.FileSecret(image); secret != nil {
					t.Errorf("a public file makes requests private: %v", secret)
				}

				must(t, os.Chmod(map[string]string{"file": file, "directory": filepath.Dir(file)}[closed], mode))
				secret := daemon.FileSecret(image)
				if len(secret) == 0 || origin.Secrets(secret).HasLogin() {
					t.Fatalf("the secret of a reader is %v", secret)
				}
				must(t, ask(daemon.ForJob(image, secret)))
				host, _, _ := strings.Cut(image, "/")
				password := origin.Secrets{host: "ada:password"}
				must(t, ask(daemon.ForJob(image, password.Renewed(secret))))
				member, err := ForMember(cfg, "test")
				must(t, err)
				must(t, ask(member(image, nil)))

				guess := map[string]string{}
				for key := range secret {
					guess[key] = strings.Repeat("0", 64)
				}
				for who, err := range map[string]error{
					"no credentials":  ask(daemon.ForJob(image, nil)),
					"another login":   ask(daemon.ForJob(image, password)),
					"a wrong hash":    ask(daemon.ForJob(image, guess)),
					"a mirror client": ask(daemon.ForMirror(image, origin.Credential{})),
				} {
					if !errors.Is(err, origin.ErrUnauthorized) || !strings.Contains(origin.Explain(image, err).Error(), file) {
						t.Errorf("%s: got %v, want a refusal that names %s", who, err, file)
					}
				}
			})
		}
	}
}
