package await

import (
	"context"
	"io"
)

// Reader returns r with reads that fail once ctx has ended. A read in progress is not interrupted.
func Reader(ctx context.Context, r io.ReadCloser) io.ReadCloser { return reader{r, ctx} }

type reader struct {
	io.ReadCloser
	ctx context.Context
}

func (r reader) Read(p []byte) (int, error) {
	if err := context.Cause(r.ctx); err != nil {
		return 0, err
	}
	return r.ReadCloser.Read(p)
}
