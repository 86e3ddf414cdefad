// Package report says how long a job waited for its images, why, and what that cost. It is arithmetic over what the nodes have recorded
// ([control.Record]): no network, no disk, no clock.
//
// Waiting is the time in which a node that the job pays for could have run its program, but for the image.
//
//  1. [Waits] extracts from one record the periods in which the job was blocked, and names their phases (waits.go).
//  2. A node's failed attempts and their retry form one visit, and the visits of a stage's nodes form runs (visit.go).
//  3. Each visit is charged for its own waits, for those of the run's other nodes from its own start on, and for its reads. Visits that
//     wait on one node at once divide that time (waiting.go).
//  4. [OfJob] and [Of] present the visits of a job, and a [Collector] those of a [Period]. [Events] exports them for package costmodel.
//  5. A long wait is given a cause if a measurement covers at least half of it, and is called unexplained otherwise (delays.go). A node
//     that took more than [SlowAbove] times as long as the median node is slow (slow.go).
//
// Exported figures are seconds and bytes.
//
// # What is not promised
//
// A node whose disk and link are both bad gets only one cause. A single node cannot tell a slow registry from its own slow link.
package report
