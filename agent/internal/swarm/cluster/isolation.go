package cluster

import (
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"
)

// IsUnreachable reports whether a request to a peer has failed as it does behind a firewall. A node without an agent refuses instead.
func IsUnreachable(err error) bool {
	failure, isNetwork := errors.AsType[net.Error](err)
	timedOut := isNetwork && failure.Timeout()
	return timedOut || errors.Is(err, syscall.EHOSTUNREACH)
}

// CannotReach is the sentence for the user of a job that does not share its download with a node.
func (n *Node) CannotReach(name string) string {
	return fmt.Sprintf("the agent on %s cannot reach the one on %s, so each may download the image; "+
		"unless that node is down or overloaded, ask the administrator to run 'muster doctor' and to allow TCP port %d between the nodes", n.Name, name, n.Port)
}

// An isolation is a search for concurrent pulls that has reached none of the nodes that it asked.
type isolation struct {
	from string // one of them
	at   time.Time
}

// isolationTTL lets later jobs tell their users. A lazy start is over before its own search has timed out.
const isolationTTL = time.Hour

// Isolation returns CannotReach if the node's last search for concurrent pulls was such, and otherwise "".
func (n *Node) Isolation() string {
	last := n.isolated.Load()
	if last == nil || time.Since(last.at) > isolationTTL {
		return ""
	}
	return n.CannotReach(last.from)
}
