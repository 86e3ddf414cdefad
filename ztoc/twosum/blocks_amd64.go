package twosum

import "github.com/muster-hpc/muster/internal/multisha"

// hasSHA reports whether the CPU has what blocks takes.
func hasSHA() bool { return multisha.HasSHAExtensions() }

// blocks adds n blocks of p to a and n of q to b.
func blocks(a, b *[8]uint32, p, q []byte, n int) {
	if n > 0 {
		_, _ = p[n*block-1], q[n*block-1]
		blocksSHANI(a, b, &p[0], &q[0], n, &multisha.RoundConstants)
	}
}

//go:noescape
func blocksSHANI(a, b *[8]uint32, p, q *byte, n int, k *[64]uint32)
