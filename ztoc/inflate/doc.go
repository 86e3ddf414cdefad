// Package inflate is a fast gzip decompressor (RFC 1951, RFC 1952). It can resume decompression in the middle of a
// file, and can use several cores on one file.
//
// # One core
//
// A Reader has a 128 KiB input buffer and a 256 KiB output buffer, which includes the window. Output is checksummed and
// returned, and then the window slides. Most of the time is spent in Huffman-coded blocks:
//
//  1. Two lookup tables are built from the code lengths in the block header. The next 11 bits of the stream index the
//     literal/length table. An entry holds one literal, two literals if both codes fit, a length, the end of the block,
//     or a link to a second-level table. The distance table is indexed by 9 bits. The table for codes of up to n+1 bits
//     starts as two copies of the table for n bits.
//  2. The fast loop (fastBMI2 in assembly or fastGo in Go, depending on the CPU) runs while there are 16 bytes of input
//     and room for 6 literals and a match, so an iteration needs no bounds checks. It refills a 64-bit buffer eight
//     bytes at a time, and always writes two bytes for a literal entry. For a match, the assembly copies 32 bytes and
//     then 16 at a time. For a distance below 16 it builds the repeating pattern with one shuffle. Excess bytes are
//     overwritten later, or land in the slack after the output.
//  3. The slow loop (decodeSlow) decodes one symbol at a time with all checks. It runs near the ends of the buffers,
//     and diagnoses malformed input.
//
// If the input ends within a symbol, a stored length or a block header, that item is decoded again from its start when
// more input arrives. A Reader therefore never waits for more input than it needs to make progress.
//
// Checkpoints are reported at the ends of blocks and the starts of gzip members. Span resumes from a Checkpoint, given
// the window. It decodes the first 32 KiB into a buffer after a copy of the window, and the rest directly into the
// destination.
//
// # Several cores
//
// With Options.Cores above 1, a pool of workers decodes the file in chunks of 2 MiB:
//
//  1. Within Read and WriteTo, the Reader's goroutine reads several chunks ahead and gives each to a worker.
//  2. The worker searches its chunk for a bit offset with a fully valid dynamic Huffman header, and decodes
//     speculatively from there. The window is unknown, so the output has 16-bit elements. Markers stand for the 32 Ki
//     unknown bytes, and matches copy them like bytes. The worker switches to byte output once the last 32 Ki elements
//     contain no marker or the window becomes known.
//  3. The worker stops at the first block boundary after its chunk, or continues to where the next worker began if that
//     is later. Its own start is confirmed when the previous chunk ends there. It then passes its final window to the
//     next chunk and replaces its markers with bytes. A worker that guessed wrong starts over.
//  4. The Reader takes the chunks in order, combines their checksums, reports the checkpoints and returns the data.
//
// There are Cores+1 workers, so that another can run while one waits for the previous chunk or for input.
//
// Anything unusual ends the parallel phase: malformed data, a checksum mismatch, chunks that expand to more than 16 MiB
// on average, blocks that the search cannot find (such as stored blocks), or the end of the file. The Reader continues
// sequentially from the end of the last accepted chunk, and starts the workers again after several MiB. Data,
// checkpoints and errors are therefore the same as with one core. At most Cores+3 chunks are in memory.
//
// # Limitations
//
// Span does not verify gzip checksums; the caller must verify the span's digest. If the window given to Span extends
// before the start of the member, references into that part are not detected. Malformed input takes time proportional
// to its size. Its Error gives the offset at which decoding could not continue, which may be after the corrupt byte.
// The fields of gzip headers are validated and skipped.
package inflate
