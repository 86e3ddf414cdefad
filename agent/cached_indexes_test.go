package agent_test

import (
	"github.com/muster-hpc/muster/agent/internal/index/layerindex"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
)

// trustedIndex returns the packed index of a layer that an agent has cached for every job, or nil.
func trustedIndex(st *store.Store, layer origin.Descriptor) []byte {
	return layerindex.In(st).Get(layer, layerindex.Trusted)
}

// putTrustedIndex replaces the index that trustedIndex returns.
func putTrustedIndex(st *store.Store, layer origin.Descriptor, packed []byte) error {
	return layerindex.In(st).Put(layer, layerindex.Trusted, packed)
}
