package squashfs

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/adler32"
	"hash/crc32"
	"io"
	"sync"

	"github.com/anchore/go-lzo"
	"github.com/klauspost/compress/zlib"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
	"github.com/ulikunitz/xz/lzma"

	"github.com/muster-hpc/muster/ztoc/inflate"
)

// A Codec is a compression method, numbered as in the superblock.
type Codec uint8

const (
	// Stored marks a block that is not compressed.
	Stored    Codec = 0
	codecZlib Codec = 1
	codecLZO  Codec = 3
	codecXZ   Codec = 4
	codecLZ4  Codec = 5
	codecZstd Codec = 6
)

// decoders decompress all of src into dst and return the length.
var decoders = map[Codec]func(src, dst []byte) (int, error){
	codecZlib: decodeZlib,
	codecLZO:  lzo.Decompress,
	codecXZ:   decodeXZ,
	codecLZ4:  lz4.UncompressBlock,
	codecZstd: decodeZstd,
}

var scratch = sync.Pool{New: func() any { return new([maxBlockSize]byte) }}

// Decompress fills dst with the start of the block src. The block may be longer, because the length of a fragment
// block is recorded nowhere. It is safe for concurrent use.
func (c Codec) Decompress(dst, src []byte) error {
	if c == codecZlib && inflateExact(dst, src) {
		return nil
	}
	if c != Stored {
		buf := scratch.Get().(*[maxBlockSize]byte)
		defer scratch.Put(buf)
		n, err := c.decode(buf[:], src)
		if err != nil {
			return err
		}
		src = buf[:n]
	}
	if copy(dst, src) < len(dst) {
		return fmt.Errorf("%w: block of %d bytes, expected %d", ErrCorrupt, len(src), len(dst))
	}
	return nil
}

func (c Codec) decode(dst, src []byte) (int, error) {
	decode := decoders[c]
	if decode == nil {
		return 0, fmt.Errorf("%w: compression method %d", ErrUnsupported, c)
	}
	n, err := decode(src, dst)
	if err != nil {
		return 0, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return n, nil
}

// inflateExact is the fast path for an intact zlib stream of exactly len(dst) bytes.
func inflateExact(dst, src []byte) bool {
	const header, trailer = 2, 4
	return len(src) > header+trailer && inflate.Span(dst, src[header:], 0, nil) == nil &&
		adler32.Checksum(dst) == binary.BigEndian.Uint32(src[len(src)-trailer:])
}

func decodeZlib(src, dst []byte) (int, error) {
	r, err := zlib.NewReader(bytes.NewReader(src))
	if err != nil {
		return 0, err
	}
	return readAll(r, dst)
}

var zstdDecoder = sync.OnceValues(func() (*zstd.Decoder, error) {
	return zstd.NewReader(nil, zstd.WithDecoderConcurrency(0), zstd.WithDecodeAllCapLimit(true))
})

func decodeZstd(src, dst []byte) (int, error) {
	d, err := zstdDecoder()
	if err != nil {
		return 0, err
	}
	out, err := d.DecodeAll(src, dst[:0:len(dst)])
	return copy(dst, out), err
}

// decodeXZ decodes an xz stream of one block with a CRC-32. It skips the framing itself, because the library's
// stream reader allocates whatever dictionary the header asks for, up to 4 GiB.
func decodeXZ(src, dst []byte) (int, error) {
	const header, footer = 12, 12
	if len(src) <= header+footer {
		return 0, io.ErrUnexpectedEOF
	}
	start := header + (int64(src[header])+1)*4
	index := (int64(le.Uint32(src[len(src)-8:])) + 1) * 4
	end := int64(len(src)) - footer - index - crc32.Size
	if end <= start {
		return 0, io.ErrUnexpectedEOF
	}
	r, err := lzma.Reader2Config{DictCap: len(dst)}.NewReader2(bytes.NewReader(src[start:end]))
	if err != nil {
		return 0, err
	}
	n, err := readAll(r, dst)
	if err == nil && crc32.ChecksumIEEE(dst[:n]) != le.Uint32(src[end:]) {
		err = errors.New("xz: invalid checksum")
	}
	return n, err
}

// readAll reads r to its end, which must come within len(dst) bytes.
func readAll(r io.Reader, dst []byte) (int, error) {
	buf := bytes.NewBuffer(dst[:0])
	n, err := buf.ReadFrom(io.LimitReader(r, int64(len(dst))+1))
	if n > int64(len(dst)) {
		return 0, errors.New("block is too long")
	}
	return copy(dst, buf.Bytes()), err
}
