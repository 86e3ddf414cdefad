package cluster

// rateSlow is the peer.Member.Rate of a node that was slow in a recent job.
const rateSlow = 1

// MarkSlow records that a quorum of this node's children found it slow. Plans then make it a leaf, until the mark expires.
// Nodes speak only for themselves, because a slow node finds everyone else slow.
func (n *Node) MarkSlow() {
	n.Health.Mark(n.Name, slow)
	n.AnnounceSoon()
}

// IsSlow reports whether a node is known to have called MarkSlow recently.
func (n *Node) IsSlow(name string) bool {
	if g := n.Gossip(); g != nil && name != n.Name {
		m, _ := g.Lookup(name)
		return m.Rate == rateSlow
	}
	return n.Health.Is(name, slow)
}

// publishRate brings this node's gossip entry up to date.
func (n *Node) publishRate() {
	var rate uint8
	if n.IsSlow(n.Name) {
		rate = rateSlow
	}
	if m, ok := n.Gossip().Lookup(n.Name); ok && m.Rate != rate {
		m.Rate = rate
		_ = n.Gossip().Update(m) // after a timeout the change still spreads
	}
}
