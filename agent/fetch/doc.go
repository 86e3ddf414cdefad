// Package fetch reads ranges of blobs from the node's store, and fetches cache misses from the origin. Every read of a
// lazily mounted image depends on it.
//
// Chain.ReadAt works as follows:
//
//  1. It reads the cached parts from the store.
//  2. For the rest, the reader registers as a waiter and joins the queued or running requests that cover its range. The
//     requests of a blob never overlap, so no byte is fetched twice concurrently. The reader checks the store again
//     before it creates a request of its own.
//  3. A request copies data to its waiters as it arrives, and stores it in chunks. A reader returns as soon as it has
//     its own bytes, even if the request continues. A prefetch that no reader waits for sleeps until a whole chunk has
//     arrived (Sleeper), because each wakeup takes CPU time from the running program.
//
// A small read is widened to the absent blocks of the aligned unit around it (256 KiB). If the preceding block is
// present, it is extended by four more units, because files that are used together tend to be adjacent. The unit may
// grow with the amount fetched from the blob (Options.MaxUnit). When a request starts, adjacent queued requests are
// merged into it. Present blocks are not fetched again.
//
// Demand reads have priority over streams, and streams over prefetches. Some request slots are reserved for demand
// reads. If a demand read needs a range of a prefetch or stream that is still queued or far from reaching it, that
// range is split off into a request of its own. Far means 1 MiB for a scattered reader, and 4 MiB for a sequential one.
//
// A reader returns as soon as its context is done. A request that is no longer needed is cancelled unless it is nearly
// complete. Close cancels all requests and waits for them.
//
// Several processes on a node may each have a chain on the same store. A request claims its range in the store when it
// starts. Another process that needs the range polls the store every 10 ms for as long as data keeps arriving. Claims
// are advisory and are released when their process exits. A request that sees no progress proceeds without a claim.
//
// Stream reads a whole blob sequentially, for the first pull. Its request runs a bounded distance ahead of the reader,
// and other readers can join it.
//
// With Options.Window the chain hides latency (link.go). It measures the bandwidth-delay product of the origin's
// responses and derives from it the segments of a stream, which it fetches in parallel, the unit of a miss, the gaps
// that a prefetch bridges, and the read-ahead of sequential misses. If the origin ignores a range, one request for the
// whole blob replaces all others (full_download.go).
//
// A request buffers the data that it has received but not stored, normally one chunk. If the store is full, it buffers
// up to 3 MiB to serve readers that join late. With 8 requests that is 24 MiB, however many readers wait.
//
// One mutex guards requests, queues and waiters. It is not held while data is read from the network, or read from or
// written to the store. Each running request has one goroutine, up to Options.Requests.
//
// The chain does not verify data. Callers hash it and call Reject on a mismatch; Reject returns an error after three
// corrupt responses for one range. A byte may be fetched more than once: evicted data is fetched again, and so is
// data that was in transit when its request was split or cancelled.
package fetch
