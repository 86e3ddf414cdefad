package origin_test

import (
	"fmt"
	"log"

	"github.com/muster-hpc/muster/agent/origin"
)

func ExampleParseReference() {
	for _, name := range []string{"python:3.12", "docker://registry.example.org/team/app"} {
		ref, err := origin.ParseReference(name)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(ref.Registry, ref.Repository, ref.Tag)
	}
	// Output:
	// docker.io library/python 3.12
	// registry.example.org team/app latest
}
