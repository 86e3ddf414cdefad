package indexer

import (
	"runtime/debug"
	"runtime/metrics"
	"sync"
)

const (
	workerBytes  = 14 << 20
	minGCPercent = 10
	// scanHeadroom is the least garbage per collection, in multiples of the bytes that a collection scans.
	scanHeadroom = 3
)

// gc is process-wide, like the heap.
var gc struct {
	sync.Mutex
	workers, percent int
}

// countWorkers lowers GOGC during builds.
func countWorkers(delta int) {
	gc.Lock()
	defer gc.Unlock()
	if gc.workers == 0 {
		gc.percent = debug.SetGCPercent(100)
	}
	gc.workers += delta
	scanned := []metrics.Sample{{Name: "/gc/scan/total:bytes"}}
	metrics.Read(scanned)
	debug.SetGCPercent(gcPercent(gc.percent, gc.workers, int(scanned[0].Value.Uint64())))
}

// gcPercent is GOGC for a number of workers. Their buffers have no pointers, so frequent collection halves the memory at
// little cost, unless there is much else to scan: an agent with many jobs would then stop answering its peers in time.
func gcPercent(normal, workers, scanned int) int {
	if workers == 0 {
		return normal
	}
	return min(normal, max(minGCPercent, 100*scanHeadroom*scanned/(workers*workerBytes)))
}
