// Package origin reads images from their upstream sources: registries, their mirrors, OCI layouts and image files.
//
// The most common operation is to read a range of a blob:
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
//  5. The body (blob.go) returns data as it arrives. If a response fails, stalls for longer than Options.Idle, or
//     falls below Options.MinRate while others do not, a new request resumes where it stopped. If a server ignores
//     the Range header, the unwanted bytes are discarded and other endpoints are preferred from then on.
//  6. A read is retried until Options.MaxWait has passed since the last byte arrived, and then fails with
//     [ErrUnreachable] or [ErrTooMany]. It never returns fewer bytes than requested without an error, and never
//     returns bytes that did not come from a server.
//
// [Repository.Resolve] resolves a tag or digest to a platform's manifest and config in the same way, with the shorter
// timeout Options.ResolveWait, and verifies every digest. [Repository.Referrers] lists the artifacts attached to an
// image, using the referrers API or the fallback tag. An invalid response counts as an empty list. [FindIndex] uses
// that list to find out which layers have a SOCI zTOC.
//
// Requests of all repositories of a [Client] run concurrently and share request slots (Options.MaxConns per
// host; see package slots), tokens and what was learned about hosts. The package starts no goroutines
// that outlive a call, except a credential helper that hangs.
//
// Blob data is not verified here, because a range has no digest of its own. The reader verifies it (see package ztoc).
// [ReadBlob] and manifest requests do verify digests. Connection limits are not shared between the processes of a node.
// Unless Options.Networks is set, a registry can redirect to any host that this process can reach.
package origin
