package peer

import (
	"fmt"
	"log/slog"
	"runtime/debug"
)

// catch returns the error of f, or its panic as an error: a handler or a Source that panics fails only its own request.
func catch(f func() error) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			slog.Error("a peer's request panicked; please report this", "cause", cause, "stack", string(debug.Stack()))
			err = fmt.Errorf("internal error: %v", cause)
		}
	}()
	return f()
}
