package image_test

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/tests/images"
)

// This opens an image in an OCI layout, and looks up a file. A registry's reference works in the same way. To mount the
// image, pass its Config to lazyfs.New.
func ExampleOpen() {
	dir, err := os.MkdirTemp("", "example")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)
	if err := images.WriteLayout(dir+"/layout", images.Layer(images.File("etc/motd", "welcome\n"))); err != nil {
		log.Fatal(err)
	}

	ref, err := origin.ParseReference("oci:" + dir + "/layout")
	if err != nil {
		log.Fatal(err)
	}
	client, err := origin.New(origin.Options{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	repository, err := client.Repository(ref)
	if err != nil {
		log.Fatal(err)
	}
	cache, err := store.Open(dir+"/cache", store.Options{Quota: 64 << 20})
	if err != nil {
		log.Fatal(err)
	}
	defer cache.Close()

	img, err := image.Open(context.Background(), image.Options{Repo: repository, Store: cache})
	if err != nil {
		log.Fatal(err)
	}
	defer img.Close()
	motd, err := img.Table().Resolve("/etc/motd", true)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("/etc/motd has", img.Table().Size(motd), "bytes")
	// Output: /etc/motd has 8 bytes
}
