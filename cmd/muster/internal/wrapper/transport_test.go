package wrapper

import "testing"

func TestColonInAPathIsNoTransport(t *testing.T) {
	for arg, want := range map[string]bool{
		"samtools:1.17.sif": false, "/depot/fastqc:0.12.1--0": false, "./docker:app": false, "v:1/a.sif": false, "docker": false,
		"docker-archive:app.tar": true, "oci:layout": true, "library://app": true, "instance://db": true, "future://app": true,
	} {
		if got := hasTransport(arg); got != want {
			t.Errorf("%s: got %v", arg, got)
		}
	}
}
