package hook

import (
	"log/slog"
	"runtime/debug"
)

// LogPanic calls f, and only logs a panic. Hooks run in the agent, which has to survive them. A hook that has panicked
// does not fail, which would drain the node: the job's steps mount the image, or fail with their own message.
func LogPanic(f func()) {
	defer func() {
		if cause := recover(); cause != nil {
			slog.Error("a hook panicked; please report this", "cause", cause, "stack", string(debug.Stack()))
		}
	}()
	f()
}

// InBackground starts f, and delivers its result, or the zero value if it panics.
func InBackground[T any](f func() T) <-chan T {
	done := make(chan T, 1)
	go func() {
		var result T
		LogPanic(func() { result = f() })
		done <- result
	}()
	return done
}
