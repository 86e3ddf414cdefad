// Package fetchtest supports tests of agent/fetch and its stores. It provides an in-memory store, an origin with fault
// injection and a request log, and a conformance suite for stores.
package fetchtest
