package ranges

import (
	"context"
	"fmt"
	"io"

	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

// Blob reads a whole blob of at most limit bytes from the first peers that deliver it, and verifies its digest
// (peer.ErrWrong). It is for metadata, such as manifests and layer indexes, whose size a peer has stated.
func (c *Client) Blob(ctx context.Context, ref ztoc.BlobRef, limit int64, hosts ...peer.Host) ([]byte, error) {
	if ref.Size < 0 || ref.Size > limit {
		return nil, fmt.Errorf("%s has %d bytes, the limit is %d", ref.Digest, ref.Size, limit)
	}
	var sources []Source
	for _, h := range hosts {
		open := func(ctx context.Context, d ztoc.Digest, r ztoc.Range) (io.ReadCloser, error) {
			return c.Stream(ctx, h, d, r)
		}
		sources = append(sources, Source{Peer: h.Name, Open: open})
	}
	b := make([]byte, ref.Size)
	q := Request{Digest: ref.Digest, Range: ztoc.Range{End: ref.Size}, Sources: Fixed(sources...)}
	if _, err := c.ReadFull(ctx, q, b); err != nil {
		return nil, err
	}
	if ztoc.DigestOf(b) != ref.Digest {
		return nil, fmt.Errorf("%s: %w", ref.Digest, peer.ErrWrong)
	}
	return b, nil
}
