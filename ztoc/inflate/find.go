package inflate

import (
	"math/bits"
	"unsafe"
)

// headerRoom is an upper bound in bytes on a dynamic Huffman header, which has 14 bits of counts, 19 lengths of 3 bits
// and 316 lengths of at most 14 bits.
const headerRoom = 600

// findBlock searches d.in from bit offset at for a fully valid header of a non-final dynamic Huffman block. It returns
// the header's bit offset, or -1 and the offset at which to continue with more input. It requires at least 12 lengths
// for the code length code, which halves the candidates and excludes only the smallest blocks. Random data yields about
// one false positive per billion bits.
func (d *decoder) findBlock(at int) (found, next int) {
	end := (len(d.in) - headerRoom) * 8
	in := unsafe.Pointer(unsafe.SliceData(d.in)) // headerRoom keeps all loads in bounds
	for at < end {
		// A header starts with the bits 0, 0, 1. The 5-bit counts HLIT and HDIST follow, which are below 30, so their upper
		// four bits are not all set. Then comes the 4-bit count HCLEN, whose top bit must be set here.
		x := load64(in, at>>3) >> (at & 7)
		m := ^x & ^(x >> 1) & (x >> 2) & (x >> 16)
		m &^= x >> 4 & (x >> 5) & (x >> 6) & (x >> 7)
		m &^= x >> 9 & (x >> 10) & (x >> 11) & (x >> 12)
		m &= 1<<findStep - 1
		for ; m != 0; m &= m - 1 {
			b := bits.TrailingZeros64(m)
			p := at + b
			n := x>>(b+13)&15 + 4
			lens := load64(in, (p+17)>>3) >> ((p + 17) & 7) & (1<<(3*n) - 1)
			sum := kraft[lens&0xfff] + kraft[lens>>12&0xfff] + kraft[lens>>24&0xfff] +
				kraft[lens>>36&0xfff] + kraft[lens>>48&0xfff]
			if sum != 1<<7 {
				continue
			}
			d.pos, d.bb, d.nb = p>>3+1, uint64(d.in[p>>3]>>(p&7)), uint(8-p&7)
			if d.readHeader() == isFull {
				return p, p
			}
		}
		at += findStep
	}
	return -1, at
}

// findStep is the number of offsets tested per load. A load yields at least 57 bits, and each test needs 17.
const findStep = 40

// kraft maps four 3-bit code lengths to their Kraft sum, scaled so that a complete code sums to 1<<7.
var kraft = func() (t [1 << 12]uint16) {
	for i := range t {
		for j := i; j != 0; j >>= 3 {
			if n := j & 7; n != 0 {
				t[i] += 1 << (7 - n)
			}
		}
	}
	return t
}()
