package transfer

import (
	"context"
	"io"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// originalChunk is the size of one request of an originalReader.
const originalChunk = 1 << 20

// An originalReader reads a range of an image file on the resolver's node. A seed uses it in place of its own copy:
// no digest would tell if that had other bytes, and the job would get a mixture.
type originalReader struct {
	ctx      context.Context
	client   *peer.Client
	resolver peer.Host
	left     sampleRequest
	buffered []byte
}

func (r *originalReader) Read(p []byte) (int, error) {
	if len(r.buffered) == 0 {
		if err := r.fill(); err != nil {
			return 0, err
		}
	}
	n := copy(p, r.buffered)
	r.buffered = r.buffered[n:]
	return n, nil
}

func (r *originalReader) fill() error {
	q := r.left
	if q.Range.Empty() {
		return io.EOF
	}
	q.Range = ztoc.Range{Start: q.Range.Start, End: min(q.Range.End, q.Range.Start+originalChunk)}
	data, err := peer.Ask(r.ctx, r.client, r.resolver, sampleRPC, q)
	if err != nil {
		return err
	}
	if int64(len(data)) != q.Range.Len() {
		return &origin.Error{Message: "the file has changed on node " + r.resolver.Name, Err: origin.ErrDigest, Cause: origin.ErrFileChanged}
	}
	r.buffered, r.left.Range.Start = data, q.Range.End
	return nil
}
