package origin

import (
	"encoding/base64"
	"maps"
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/registry"
)

// userWith gives the test an empty home and environment, then adds files and, for keys that start with $, variables.
// In values, @HOST@ stands for host and ~ for the home directory.
func userWith(t *testing.T, host string, settings map[string]string) (home string) {
	t.Helper()
	home = t.TempDir()
	for _, name := range strings.Fields(`REGISTRY_AUTH_FILE DOCKER_AUTH_CONFIG DOCKER_CONFIG XDG_RUNTIME_DIR XDG_CONFIG_HOME
		ENROOT_CONFIG_PATH ENROOT_SYSCONF_PATH APPTAINER_AUTH_FILE APPTAINER_CONFIGDIR APPTAINER_DOCKER_USERNAME
		APPTAINER_DOCKER_PASSWORD SINGULARITY_AUTH_FILE SINGULARITY_CONFIGDIR SINGULARITY_DOCKER_USERNAME SINGULARITY_DOCKER_PASSWORD`) {
		t.Setenv(name, "")
	}
	all := map[string]string{
		"$HOME": "~", "$XDG_RUNTIME_DIR": "~/run", "$ENROOT_SYSCONF_PATH": "~/etc", "$PATH": "~:/usr/bin:/bin",
		"$CONTAINERS_REGISTRIES_CONF": "~/registries.conf", "registries.conf": "",
	}
	maps.Copy(all, settings)
	for key, value := range all {
		value = strings.NewReplacer("@HOST@", host, "~", home).Replace(value)
		if name, ok := strings.CutPrefix(key, "$"); ok {
			t.Setenv(name, value)
		} else if err := os.Chmod(writeFile(t, value, home, key), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return home
}

func authEntry(login string) string {
	return `{"auth":"` + base64.StdEncoding.EncodeToString([]byte(login)) + `"}`
}

func (w *world) requireTokens(o registry.TokenOptions) *registry.Tokens {
	w.t.Helper()
	tokens, err := w.RequireTokens(o)
	if err != nil {
		w.t.Fatal(err)
	}
	return tokens
}

// patient are options for tests in which no timeout is meant to expire.
func patient(c Credentials) Options {
	o := quick()
	o.Idle, o.MirrorIdle, o.Credentials = o.ResolveWait, o.ResolveWait, c
	return o
}

// readAsUserAndAgent reads with the user's own lookup, and with the secrets that an agent would be handed.
func readAsUserAndAgent(t *testing.T, name string) {
	t.Helper()
	user := newClient(t, patient(Docker()))
	repo := openRepo(t, user, name)
	wantRange(t, repo, middle)
	agent := newClient(t, patient(user.Secrets(t.Context(), repo.Reference()).Credentials()))
	wantRange(t, openRepo(t, agent, name), middle)
}

func TestCredentialSources(t *testing.T) {
	w := newWorld(t, registry.Options{})
	w.requireTokens(registry.TokenOptions{User: "u", Password: "hunter2"})
	good, bad := authEntry("u:hunter2"), authEntry("u:stale")
	right, wrong := `{"auths":{"@HOST@":`+good+`}}`, `{"auths":{"@HOST@":`+bad+`}}`
	const (
		docker, podman, enroot = ".docker/config.json", "run/containers/auth.json", ".config/enroot/.credentials"
		netrc                  = "machine 127.0.0.1 login u password "
		helper                 = "#!/bin/sh\necho '{\"Username\":\"u\",\"Secret\":\"hunter2\"}'"
	)
	for name, settings := range map[string]map[string]string{
		"podman beside docker":  {podman: right, docker: "{}"},
		"REGISTRY_AUTH_FILE":    {"$REGISTRY_AUTH_FILE": "~/a.json", "a.json": right, docker: "{}"},
		"podman's second file":  {podman: `{"auths":{}}`, ".config/containers/auth.json": right},
		"XDG_CONFIG_HOME":       {"$XDG_CONFIG_HOME": "~/x", "x/containers/auth.json": right},
		"namespace":             {podman: `{"auths":{"@HOST@":` + bad + `,"@HOST@/test":` + good + `}}`},
		"DOCKER_CONFIG":         {"$DOCKER_CONFIG": "~/d", "d/config.json": right},
		"DOCKER_AUTH_CONFIG":    {"$DOCKER_AUTH_CONFIG": right},
		"dockercfg":             {".dockercfg": `{"https://@HOST@/v1/":` + good + `}`},
		"credsStore":            {docker: `{"credsStore":"x"}`, "docker-credential-x": helper},
		"credential-helpers":    {"registries.conf": `credential-helpers = ["x"]`, "docker-credential-x": helper},
		"Apptainer":             {".apptainer/docker-config.json": right},
		"Singularity":           {".singularity/docker-config.json": right},
		"Apptainer's variables": {"$APPTAINER_DOCKER_USERNAME": "u", "$APPTAINER_DOCKER_PASSWORD": "hunter2"},
		"enroot, BOM and CRLF":  {enroot: "\ufeff" + netrc + "hunter2\r\n"},
		"enroot's variable":     {enroot: netrc + "$KEY", "$KEY": "hunter2"},
		"enroot's command":      {enroot: netrc + "$(echo hunter2)"},
		"enroot.conf":           {"etc/enroot.conf": "ENROOT_CONFIG_PATH ${HOME}/e", "e/.credentials": netrc + "hunter2"},
		"after a broken file":   {podman: "{", docker: right},
		"after a broken entry":  {docker: `{"auths":{"a.example":{"auth":"!"},"@HOST@":` + good + `}}`},
		"after a stale login":   {docker: wrong, enroot: netrc + "hunter2"},
	} {
		t.Run(name, func(t *testing.T) {
			userWith(t, w.Addr, settings)
			readAsUserAndAgent(t, w.repo+":one")
		})
	}
}

func TestBrokenSourcesDoNotBlockPublicImages(t *testing.T) {
	w := newWorld(t, registry.Options{})
	w.requireTokens(registry.TokenOptions{})
	w.Inject(registry.Match{Kind: registry.Token, Where: func(r *registry.Record) bool { return r.Auth != "" }}, 0, registry.Answer(401, ""))
	const docker = ".docker/config.json"
	hosts := "certs.d/" + w.Addr + "/hosts.toml"
	for name, settings := range map[string]map[string]string{
		"missing helper": {docker: `{"credsStore":"absent"}`},
		"failing helper": {docker: `{"credsStore":"x"}`, "docker-credential-x": "#!/bin/sh\nexit 1"},
		"not JSON":       {docker: "{"},
		"directory":      {docker + "/file": ""},
		"stale password": {docker: `{"auths":{"@HOST@":` + authEntry("u:stale") + `}}`},
		"stale token":    {docker: `{"auths":{"@HOST@":{"registrytoken":"stale"}}}`},
		"certificates":   {hosts: "server = 'http://@HOST@'\nca = 'absent.pem'\nclient = 'absent.pem'"},
	} {
		t.Run(name, func(t *testing.T) {
			o := patient(Docker())
			o.CertsDir = userWith(t, w.Addr, settings) + "/certs.d"
			wantRange(t, openRepo(t, newClient(t, o), w.repo+":one"), middle)
			readAsUserAndAgent(t, w.repo+":one")
		})
	}
}

func TestSecretsAreBoundToHosts(t *testing.T) {
	userWith(t, "", map[string]string{
		"$APPTAINER_DOCKER_USERNAME": "any", "$APPTAINER_DOCKER_PASSWORD": "1",
		".config/enroot/.credentials": "machine auth.docker.io login hub password 2\ndefault login x password y",
		".docker/config.json":         `{"auths":{"m1.example":{"identitytoken":"3"},"unrelated.example":` + authEntry("a:b") + `}}`,
		"registries.conf":             "[[registry]]\nlocation = 'docker.io'\nmirror = [{location = 'm1.example'}, {location = 'm2.example'}]",
	})
	got := newClient(t, patient(Docker())).Secrets(t.Context(), Reference{Registry: dockerHub, Repository: "library/debian"})
	if want := (Secrets{"docker.io": "hub:2", "docker.io#1": "any:1", "m1.example": "<token>:3"}); !maps.Equal(got, want) {
		t.Errorf("%v, want %v", got, want)
	}
	if c, _ := got.Credentials()(t.Context(), "m1.example", ""); c.IdentityToken != "3" {
		t.Error("the identity token is lost")
	}
}
