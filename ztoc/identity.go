package ztoc

import "strings"

// identityMark ends every identity digest. It is "muster-i" in ASCII.
const identityMark = "6d75737465722d69"

// IdentityOf names a blob by where it comes from instead of by its content, so that it can be cached and distributed
// before anybody has read it. origin must change whenever the content does, and must include whoever may read it.
//
// The result has the form of a SHA-256 digest, but the bytes cannot be verified against it. It must therefore never be
// accepted from a registry, a client or a file's content: see IsIdentity.
func IdentityOf(origin string) Digest {
	d := DigestOf([]byte("identity 1 " + origin))
	return d[:len(d)-len(identityMark)] + identityMark
}

// IsIdentity reports whether d comes from IdentityOf. The index of such a blob has no span digests either.
func (d Digest) IsIdentity() bool { return strings.HasSuffix(string(d), identityMark) }
