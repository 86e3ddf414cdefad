// Package firewall recognizes and describes blocked connections between nodes.
package firewall

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"syscall"
)

// IsBlocked reports whether a connection has failed as it does behind a firewall. It is false for a refused connection, which may only
// mean that nothing listens.
func IsBlocked(err error) bool {
	failure, isNetwork := errors.AsType[net.Error](err)
	timedOut := isNetwork && failure.Timeout()
	hasNoRoute := errors.Is(err, syscall.EHOSTUNREACH) || errors.Is(err, syscall.ENETUNREACH)
	isProhibited := isNetwork && errors.Is(err, fs.ErrPermission) // by this node's own firewall
	return timedOut || hasNoRoute || isProhibited
}

// BetweenTasks is the sentence for a job without agents in which one node cannot connect to another.
func BetweenTasks(from, to string) string {
	return fmt.Sprintf("the task on %s cannot reach the one on %s, which costs a wait or another copy; "+
		"ask the administrator to allow TCP ports 20000-31999 between the nodes", from, to)
}
