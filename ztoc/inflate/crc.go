package inflate

// crcCombine returns the CRC-32 of two concatenated byte strings, given their CRCs a and b and the length n of the
// second. As a polynomial, the result is a·x^(8n) + b.
func crcCombine(a, b uint32, n int64) uint32 {
	power := uint32(1) << 31  // 1: in CRC-32 the highest bit belongs to the lowest power
	square := uint32(1) << 23 // x^8
	for ; n > 0; n >>= 1 {
		if n&1 != 0 {
			power = crcMultiply(power, square)
		}
		square = crcMultiply(square, square)
	}
	return crcMultiply(a, power) ^ b
}

// crcMultiply returns a·b modulo the CRC-32 polynomial.
func crcMultiply(a, b uint32) uint32 {
	var p uint32
	for m := uint32(1) << 31; m != 0; m >>= 1 {
		if a&m != 0 {
			p ^= b
		}
		b = b>>1 ^ 0xedb88320&-(b&1)
	}
	return p
}
