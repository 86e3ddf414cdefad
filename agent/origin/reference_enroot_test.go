package origin

import (
	"strings"
	"testing"
)

func TestEnrootReferences(t *testing.T) {
	digest := "sha256:" + strings.Repeat("a", 64)
	for in, want := range map[string]string{
		"nvcr.io#nvidia/pytorch:24.01":                 "nvcr.io/nvidia/pytorch:24.01",
		"docker://$oauthtoken@nvcr.io#nvidia/cuda":     "nvcr.io/nvidia/cuda:latest",
		"me@example.org@git.example.org:5005#team/app": "git.example.org:5005/team/app:latest",
		"docker://me@team/app:1":                       "docker.io/team/app:1",
		"docker.io#ubuntu":                             "docker.io/library/ubuntu:latest",
		"registry-1.docker.io#ubuntu:24.04":            "docker.io/library/ubuntu:24.04",
		"nvcr.io/#nvidia/cuda":                         "nvcr.io/nvidia/cuda:latest",
		"localhost#app":                                "localhost/app:latest",
		"[::1]:5000#app":                               "[::1]:5000/app:latest",
		"harbor#team/app":                              "harbor#team/app:latest",
		"quay.io#team/app:" + digest:                   "quay.io/team/app@" + digest,
		"me@quay.io#team/app:1@" + digest:              "quay.io/team/app:1@" + digest,
	} {
		ref, err := ParseReference(in)
		if err != nil || ref.String() != want {
			t.Errorf("%s: %s, %v; want %s", in, ref, err, want)
		}
		if again, err := ParseReference(want); err != nil || again != ref {
			t.Errorf("%s reads back as %+v, %v", want, again, err)
		}
	}
	for _, in := range []string{"#app", "quay.io#", "quay.io#team#app"} {
		_, err := ParseReference(in)
		wantError(t, err, ErrUsage)
	}
}
