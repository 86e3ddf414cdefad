// byteSwap is the shuffle mask that reverses each 32-bit word.
DATA byteSwap<>+0(SB)/8, $0x0405060700010203
DATA byteSwap<>+8(SB)/8, $0x0c0d0e0f08090a0b
GLOBL byteSwap<>(SB), RODATA|NOPTR, $16

// TRANSPOSE turns four rows into four columns within each 128-bit part of r0 to r3, and converts the words from big-endian.
// The including file defines SWAP, which holds byteSwap, and the scratch registers T0 to T3.
#define TRANSPOSE(r0, r1, r2, r3) \
	VPUNPCKLDQ  r1, r0, T0;   \
	VPUNPCKHDQ  r1, r0, T1;   \
	VPUNPCKLDQ  r3, r2, T2;   \
	VPUNPCKHDQ  r3, r2, T3;   \
	VPUNPCKLQDQ T2, T0, r0;   \
	VPUNPCKHQDQ T2, T0, r1;   \
	VPUNPCKLQDQ T3, T1, r2;   \
	VPUNPCKHQDQ T3, T1, r3;   \
	VPSHUFB     SWAP, r0, r0; \
	VPSHUFB     SWAP, r1, r1; \
	VPSHUFB     SWAP, r2, r2; \
	VPSHUFB     SWAP, r3, r3

// COLUMNS sets w0 to w3 to the four words at byte offset at of every lane's block. The including file defines
// ROW(i, at, w), which loads those words of lanes i, i+4 and so on into the 128-bit parts of w.
#define COLUMNS(at, w0, w1, w2, w3) \
	ROW(0, at, w0); \
	ROW(1, at, w1); \
	ROW(2, at, w2); \
	ROW(3, at, w3); \
	TRANSPOSE(w0, w1, w2, w3)
