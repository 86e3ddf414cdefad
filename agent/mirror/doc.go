// Package mirror is the read side of the OCI distribution protocol, for runtimes that can pull through a mirror of their registry:
// containerd, CRI-O, podman, skopeo, docker. It knows the protocol and no store, swarm or registry: a Source answers.
//
// # How a request goes
//
//  1. The path and ?ns= say which repository of which registry is meant (names.go), the Authorization header who asks. Nothing else is known of a
//     client: what it may have, the registry decides, and the Source asks it.
//  2. Manifests, tags and referrers are documents: asked of the Source, answered whole.
//  3. A blob is read from the Source while it arrives there, and sent on. The header goes out with the first byte, so a blob of which nothing
//     comes is a 404, after which every client asks the registry itself.
//  4. Whoever gets a blob from its first byte to its last gets the last part only when all of it has hashed to its digest. What breaks later than
//     the header ends the connection: no client takes a short or a wrong body for a whole one.
//
// # What the answers mean to clients
//
// 404 is "ask the registry": for what does not exist, and for all that went wrong here. 401 asks for credentials of the registry, which the client
// may know for this mirror; 429 with Retry-After is the registry's own word, and asking it directly would not help. Errors have OCI's JSON.
//
// ProbeRepository is answered here, so that the installer can tell whether containerd uses the mirror.
//
// # What is not promised
//
// This package cannot verify a part of a blob: clients check the digest of the whole, and the Source must find damage in its own copy.
// Nothing can be pushed.
package mirror
