package await

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
)

func TestReaderEndsWithItsContext(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	r, b := Reader(ctx, io.NopCloser(strings.NewReader("ab"))), make([]byte, 1)
	if n, err := r.Read(b); n != 1 || err != nil || b[0] != 'a' {
		t.Fatalf("read %q: %v", b[:n], err)
	}
	cause := errors.New("unstaged")
	cancel(cause)
	if n, err := r.Read(b); n != 0 || !errors.Is(err, cause) {
		t.Errorf("read %d bytes after the cancellation: %v", n, err)
	}
}
