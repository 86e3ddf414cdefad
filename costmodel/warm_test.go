package costmodel

import (
	"testing"

	"github.com/muster-hpc/muster/internal/runmark"
)

func TestWarmStartsLeaveOutDelayedRuns(t *testing.T) {
	warm := warmStarts([]Event{
		{Run: "a" + runmark.FromPeers, Strategy: "muster-mounted", Pull: 0.1},
		{Run: "b" + runmark.Disrupted, Strategy: "muster-mounted", Pull: 5},
		{Run: "c", Strategy: conversion, Pull: 9},
		{Run: "d", Strategy: "muster-mounted", Pull: 3, Concurrent: 2},
	})
	if warm.High != 0.1 {
		t.Errorf("warm starts take %+v s, but the only undisturbed one took 0.1", warm)
	}
}
