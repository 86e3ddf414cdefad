#include "textflag.h"
#include "avx512_amd64.h"

#define H0 Z0
#define H1 Z1
#define H2 Z2
#define H3 Z3
#define H4 Z4
#define H5 Z5
#define H6 Z6
#define H7 Z7
#define T0 Z8
#define T1 Z9
#define T2 Z10
#define T3 Z11
#define SWAP Z12
#define W0 Z16
#define W1 Z17
#define W2 Z18
#define W3 Z19
#define W4 Z20
#define W5 Z21
#define W6 Z22
#define W7 Z23
#define W8 Z24
#define W9 Z25
#define W10 Z26
#define W11 Z27
#define W12 Z28
#define W13 Z29
#define W14 Z30
#define W15 Z31

#define ROW(i, at, w) \
	MOVQ            (8*i)(SI), AX;          \
	VBROADCASTI32X4 at(AX)(DX*1), w;        \
	MOVQ            (8*i+32)(SI), AX;       \
	VINSERTI32X4    $1, at(AX)(DX*1), w, w; \
	MOVQ            (8*i+64)(SI), AX;       \
	VINSERTI32X4    $2, at(AX)(DX*1), w, w; \
	MOVQ            (8*i+96)(SI), AX;       \
	VINSERTI32X4    $3, at(AX)(DX*1), w, w

// func lanes16AVX512(words *[8][maxLanes]uint32, data *[maxLanes]*byte, blocks int)
TEXT ·lanes16AVX512(SB), NOSPLIT, $0-24
	MOVQ words+0(FP), DI
	MOVQ data+8(FP), SI
	MOVQ blocks+16(FP), CX
	HASH_LANES
	RET
