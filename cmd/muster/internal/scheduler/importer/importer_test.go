package importer

import (
	"testing"
)

func TestEnrootReference(t *testing.T) {
	for uri, want := range map[string]string{
		"docker://debian":                      "docker.io/library/debian:latest",
		"docker://ada@debian:12":               "docker.io/library/debian:12",
		"docker://$oauthtoken@nvcr.io#a/b:1":   "nvcr.io/a/b:1",
		"docker://ada@example.org@ghcr.io#a/b": "ghcr.io/a/b:latest",
		"docker://registry#a/b":                "registry#a/b:latest", // not Docker Hub's registry/a/b
		"docker://oci:/root":                   "",
		"docker:///etc/app.sif":                "",
		"docker://../../etc:1":                 "",
		"/etc/app.sif":                         "",
	} {
		ref, err := enrootReference(uri)
		if want == "" && err == nil || want != "" && (err != nil || ref.String() != want) {
			t.Errorf("%s: %v, %v", uri, ref, err)
		}
	}
}
