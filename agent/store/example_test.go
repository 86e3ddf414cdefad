package store_test

import (
	"fmt"
	"log"
	"os"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/ztoc"
)

// This caches one block of a blob, and lists what remains to be fetched.
func ExampleOpen() {
	dir, err := os.MkdirTemp("", "example")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)
	cache, err := store.Open(dir, store.Options{Quota: 64 << 20})
	if err != nil {
		log.Fatal(err)
	}
	defer cache.Close()

	content := make([]byte, 3*store.BlockSize)
	blob, err := cache.Blob(ztoc.BlobRef{Digest: ztoc.DigestOf(content), Size: int64(len(content))})
	if err != nil {
		log.Fatal(err)
	}
	defer blob.Close()
	if err := blob.WriteAt(content[store.BlockSize:2*store.BlockSize], store.BlockSize); err != nil {
		log.Fatal(err)
	}
	for _, r := range blob.Missing(ztoc.Range{End: int64(len(content))}) {
		fmt.Println("missing:", r.Start, "to", r.End)
	}
	// Output:
	// missing: 0 to 4096
	// missing: 8192 to 12288
}
