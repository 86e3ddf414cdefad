// Package image turns a reference into something that can be mounted.
//
// # The algorithm
//
// Open takes four steps, each of which hands the next a value:
//
//  1. Resolve the reference to a manifest and a config, both verified (resolve.go). A reference that was opened here
//     before costs one HEAD request; if the registry is down, the cached result is used with a warning.
//  2. Find an index for each layer, the cheapest first (find.go): a cached one, the layer's own table of contents (of
//     an image file, its metadata), or one that is attached to the image. An attached index that is missing, stalls or
//     does not decode is a reason in the report, never an error. The remaining layers are pulled, the largest first, and
//     indexed on the way (pull.go). The result is a rootfs.Image.
//  3. Assemble the file system from the indexes, or take the cached one (package rootfs). An image with more entries than
//     the limit or the available memory allows is refused.
//  4. Hand out a lazyfs.Config that reads through the cache (blobs.go), with the startup profile of an earlier run, or
//     else a guess from the command, its libraries and its Python imports (profile.go, guess.go).
//
// A job splits these steps. Its resolver calls Survey, which is step 1 and what step 2 can do without a pull. Each
// node's mount process then calls OpenResolved, which starts at step 2 and normally finds every index cached.
//
// # What runs concurrently
//
// The indexes of all layers are looked for at once, and 4 to 16 layers are pulled at a time, depending on the cores.
// Everything ends when the context given to Open ends; after Open returned, only the chain and the
// lazyfs server have goroutines, and Image.Close ends those of the chain.
//
// # What is not promised
//
// Bytes in the store are hints (see package store): a cached index is trusted because its own
// checksum matches, a span's bytes only when their digest does, at each read. A derived blob that was
// evicted under a live mount is made again from the layer, at the cost of reading that layer from its
// beginning.
package image
