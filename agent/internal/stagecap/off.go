//go:build !stagecap

package stagecap

// Work does nothing without the build tag.
func Work(int) {}

// A Stream is not capped without the build tag.
type Stream struct{}

// Received does nothing without the build tag.
func (*Stream) Received(int) {}
