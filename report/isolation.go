package report

import (
	"maps"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
)

// unreachablePeer is part of the HostState.Fallback of a start whose agent or task could not connect to another.
const unreachablePeer = "cannot reach the one on"

// blameIsolation corrects the delays of nodes that have waited for each other in vain, and have then turned to the image's source.
func (e explainer) blameIsolation(delays []Delay) {
	isolated := slices.DeleteFunc(e.witnesses(), func(v *visit) bool { return !strings.Contains(v.State.Fallback, unreachablePeer) })
	if len(isolated) == 0 {
		return
	}
	delayedTheJob := slices.Contains(isolated, e.longest) || 4*len(isolated) >= len(e.run)
	peer := "agent"
	if e.by.agentless {
		peer = "task"
	}
	isolation := "the " + peer + "s could not reach each other"
	seeNote := "see the note on the " + peer + " that cannot reach another"
	if !slices.ContainsFunc(e.r.Notes, func(note string) bool { return unreachableIn(note) != "" }) { // it is another stage's, or was folded
		seeNote = checkSilentNode(unreachableIn(isolated[0].State.Fallback))
	}
	if node := e.silentPeer(isolated); node != "" {
		isolation = "node " + node + " could not be reached"
		seeNote = checkSilentNode(node)
	}
	// Nodes that have shared one copy would have waited as long for it without the isolation.
	sharedOneCopy := !hasNoPeerData(e.r.Bytes) && e.r.Bytes.Peer > 0 && float64(e.r.Bytes.Origin) < (1+noticeable)*float64(e.r.Size)
	isOnlyOneLeft := len(e.run) == 1 && e.silentPeer(isolated) != "" // so it has taken the only copy
	for i, s := range e.r.Slow {
		mayHaveWaitedInVain := slices.Contains([]Cause{CauseUnknown, CauseOrigin, CauseParent}, s.Cause)
		if mayHaveWaitedInVain && delayedTheJob {
			e.r.Slow[i].Remedy = seeNote
		}
	}
	for i, d := range delays {
		movesData := d.Phase == phaseRead || d.Phase == phaseDownload || d.Phase == phaseIndex
		asksPeers := movesData || slices.Contains([]string{phaseResolve, phaseChecks, control.PartRendezvous}, d.Phase)
		tookOwnCopy := movesData && d.Kind == CauseOrigin && e.r.Bytes.Peer == 0 && !isOnlyOneLeft
		gotDataFromPeers := movesData && sharedOneCopy && e.silentPeer(isolated) == "" // as when an agent has only restarted
		waitedInVain := asksPeers && d.Kind == CauseUnknown && !gotDataFromPeers
		remedy := seeNote
		switch {
		case d.Kind == causeNoIndex && delayedTheJob && !sharedOneCopy && !isOnlyOneLeft:
			d.Cause, remedy = isolation+", and "+d.Cause, remedy+"; for the index, "+d.Remedy
		case tookOwnCopy:
			d.Cause = isolation + ", and " + d.Cause
		case waitedInVain && d.Phase == phaseResolve:
			d.Cause = isolation + " to resolve the image"
		case waitedInVain:
			d.Cause = isolation + " to share the image"
		default:
			continue
		}
		d.Kind, d.Remedy = causeNoPeers, remedy
		delays[i] = d
	}
}

// silentPeer returns the node that all isolated visits have failed to reach, if it has no record either, as after a crash. Otherwise it returns "".
func (e explainer) silentPeer(isolated []*visit) string {
	node := unreachableIn(isolated[0].State.Fallback)
	namesAnother := func(v *visit) bool { return unreachableIn(v.State.Fallback) != node }
	isSilent := slices.ContainsFunc(e.r.Silent, func(s Silent) bool { return s.Host == node })
	if !isSilent || slices.ContainsFunc(isolated, namesAnother) {
		return ""
	}
	return node
}

// foldNotesOnSilentNodes replaces each node's note about a peer that has no record, as after a crash, with one for that peer.
func (r *Report) foldNotesOnSilentNodes() {
	unreached, folded := map[string]bool{}, map[string]bool{}
	for _, note := range r.Notes {
		if node := unreachableIn(note); node != "" {
			unreached[node] = true
		}
	}
	for _, s := range r.Silent {
		if unreached[s.Host] {
			folded[s.Host] = true
		}
	}
	r.Notes = slices.DeleteFunc(r.Notes, func(note string) bool { return folded[unreachableIn(note)] })
	for _, node := range slices.Sorted(maps.Keys(folded)) {
		r.Notes = append(r.Notes, "other nodes could not reach node "+node+" during the start; "+checkSilentNode(node))
	}
}

// unreachableIn returns the peer that a note says could not be reached, or "".
func unreachableIn(note string) string {
	_, rest, _ := strings.Cut(note, unreachablePeer+" ")
	node, _, _ := strings.Cut(rest, ",")
	return node
}

func checkSilentNode(node string) string {
	return "unless it has failed, ask the administrator to run 'muster doctor' on node " + node
}
