// Package origin reads images from where they come from: registries, their mirrors, and OCI layouts on a
// file system.
//
// A read of a part of a blob, which is what the rest of muster does most, goes like this:
//
//  1. [ParseReference] makes a [Reference], and [Client.Repository] lists its endpoints (upstream.go): the mirrors of
//     hosts.toml and registries.conf, then the registry. Broken settings are logged and skipped.
//  2. [Repository.Blob] tries the best endpoint, and the next as well when it fails or is slow (failover.go). A mirror
//     that fails becomes the last choice for 30 s or more; its 404 is trusted for a minute. Retries use full jitter or
//     Retry-After, and a 429 pauses all requests to the endpoint.
//  3. An exchange (exchange.go) follows redirects itself, so that no Authorization header, client certificate or
//     header of hosts.toml reaches another host. A blob's signed URL is reused until it expires or is refused.
//  4. A token is renewed when it expires or is refused, once for all requests that share it (auth.go). The user's
//     credentials are tried in turn, then anonymous access.
//  5. The body (type body) hands on what arrives. When a response breaks, stalls for longer than
//     Options.Idle, or trickles below Options.MinRate while others do not, the rest is asked for again from
//     where it stopped. A server that answers 200 to a Range request has its bytes skipped, and is asked
//     last from then on.
//  6. Patience is counted from the last byte that came. When Options.MaxWait is over, the read fails with
//     [ErrUnreachable] (or [ErrTooMany]); until then it waits. It never gives fewer bytes than asked for
//     without an error, and never bytes that did not come from a server.
//
// [Repository.Resolve] goes from a tag or digest to a manifest for a platform and its config in the same
// way, with the shorter patience Options.ResolveWait, and checks every digest. [Repository.Referrers] lists
// what lies beside an image, by the API or the fallback tag; a registry that answers oddly has nothing there.
// [FindIndex] tells from that which layers have a SOCI ztoc.
//
// Requests of all repositories of a [Client] run concurrently and share request slots (Options.MaxConns per
// host; see package slots), tokens and what was learned about hosts. The package starts no goroutines
// that outlive a call, except a credential helper that hangs.
//
// Not promised: that the bytes of a blob are right. A range has no digest of its own; whoever reads it has
// (see package ztoc), and so do [ReadBlob] and the manifests. Nor that a limit on connections is one over
// all processes of a host. Addresses are not filtered here: a registry can redirect to any host that this
// process can reach.
package origin
