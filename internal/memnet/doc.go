// Package memnet is an in-memory network with rates, latency and partitions, for tests under testing/synctest.
//
//  1. Each Host has one full-duplex Link to a switch of unlimited capacity. Traffic within a host takes no time.
//  2. Opening a connection takes one round trip.
//  3. Each direction of a connection transmits one segment at a time. The segment queues at the sender's link and at the
//     receiver's, so the connections that share a link take turns. It arrives one latency after both links have carried it.
//  4. A sender stops while the receiver's buffer is full, and a write blocks while the sender's buffer is full.
//  5. A partition is silent: connections and dials across it stall, and datagrams are lost. They continue when it heals, but
//     connections are reset once it has lasted for ResetAfter.
//
// All hosts share one address space, so a server at 127.0.0.1 can be on another host. Timers do all the work, and one lock guards
// a Network with its hosts and connections.
//
// There are no headers, no slow start and no random loss. Datagrams have latency, but use no bandwidth.
package memnet
