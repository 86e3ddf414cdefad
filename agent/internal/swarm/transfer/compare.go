package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/muster-hpc/muster/agent/internal/source/filecache"
	"github.com/muster-hpc/muster/agent/internal/swarm/cluster"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/ztoc"
)

const compareFanOut = 16

// compareRPC makes a node compare one of the job's files with what it has read or cached of it. The response says whether
// they are equal.
var compareRPC = peer.Question[compareRequest, bool]{Name: "Compare", Timeout: 15 * time.Minute}

type compareRequest struct {
	Plan   string `json:"plan"`
	Blob   int    `json:"blob"`
	Offset int64  `json:"offset"` // of the file
}

func (v *Service) handleCompare(ctx context.Context, from string, q compareRequest) (bool, error) {
	s, err := v.findFor(ctx, from, q.Plan, q.Blob)
	if err != nil {
		return false, err
	}
	repo, err := s.Repository()
	file, isFile := repo.(*origin.File)
	if err != nil || !isFile {
		return false, errors.Join(peer.ErrNotHere, err)
	}
	err = file.Compare(ctx, s.Blobs[q.Blob].Ref.Digest, q.Offset)
	if errors.Is(err, origin.ErrFileChanged) {
		return false, nil
	}
	return err == nil, err
}

// A jobHistory knows what the nodes of a job have read of its files.
type jobHistory struct {
	filecache.Cache
	*members
	router *router
	silent sync.Map // the nodes that did not answer a ping, and are not waited for again
}

// CompareLocal implements userfile.History.
func (h *jobHistory) CompareLocal(ctx context.Context, layer ztoc.BlobRef, r ztoc.Range, current io.ReaderAt) error {
	h.router.suspect.Store(layer.Digest, true) // other jobs may have another version under this name
	return h.Cache.CompareLocal(ctx, layer, r, current)
}

// CompareRemote implements userfile.History. The seeds and resolvers have seen all that was read. If one of them cannot
// tell, its bytes may be on any node. Any node may also have some from an earlier job, so all are asked if that takes
// only one round.
func (h *jobHistory) CompareRemote(ctx context.Context, layer ztoc.Digest, off int64) error {
	q := compareRequest{h.Plan.ID, h.Plan.Number(layer), off}
	var readers, others []int
	known := append(h.Plan.Seeds(), h.named(h.Plan.Resolvers)...)
	for node := range h.Plan.Nodes {
		switch {
		case node == h.Plan.Me:
		case slices.Contains(known, node) || len(h.Plan.Nodes) <= compareFanOut:
			readers = append(readers, node)
		default:
			others = append(others, node)
		}
	}
	all, err := h.askAll(ctx, readers, q)
	if err == nil && !all {
		_, err = h.askAll(ctx, others, q)
	}
	return err
}

var errCannotCompare = errors.New("the node has left the job, or cannot compare files")

// askAll reports whether all nodes have compared the file.
func (h *jobHistory) askAll(ctx context.Context, nodes []int, q compareRequest) (all bool, _ error) {
	errs := cluster.FanOut(nodes, compareFanOut, func(node int) error { return h.ask(ctx, node, q) })
	errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	all = len(errs) == 0
	errs = slices.DeleteFunc(errs, func(err error) bool { return err == errCannotCompare })
	return all, errors.Join(append(errs, context.Cause(ctx))...)
}

func (h *jobHistory) ask(ctx context.Context, node int, q compareRequest) error {
	host := h.Plan.Nodes[node]
	if _, silent := h.silent.Load(node); silent {
		return errCannotCompare
	}
	if !h.node.Responds(ctx, host, h.node.Timeout) {
		if ctx.Err() == nil {
			h.silent.Store(node, true)
		}
		return errCannotCompare
	}
	equal, err := cluster.Ask(ctx, h.node, host, compareRPC, q)
	switch {
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, peer.ErrBusy):
		return fmt.Errorf("comparing the file on node %s: %w", host.Name, err)
	case err != nil:
		return errCannotCompare
	case !equal:
		return origin.ErrFileChanged
	}
	return nil
}
