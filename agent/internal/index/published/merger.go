package published

import (
	"slices"

	"github.com/muster-hpc/muster/lazyfs"
)

// A ProfileMerger adds the successive versions of one run's startup profile to a stored profile. Each version replaces
// the one before it, because a later version leaves out the reads that have turned out to be bulk reads.
type ProfileMerger struct {
	base lazyfs.Profile // the stored profile without this run
	last lazyfs.Profile // the last result that differed from the stored profile
}

// Merge returns the profile to store, and whether it differs from the stored one. A run that adds less than a twentieth
// changes nothing, because a few pages more or less are chance.
func (m *ProfileMerger) Merge(stored, version lazyfs.Profile) (_ lazyfs.Profile, changed bool) {
	storedByThisRun := len(m.last.Ranges) > 0 && slices.Equal(stored.Ranges, m.last.Ranges)
	if !storedByThisRun {
		m.base = stored
	}
	merged := m.base.Merge(version)
	if slices.Equal(merged.Ranges, stored.Ranges) || !storedByThisRun && merged.Bytes() <= stored.Bytes()+stored.Bytes()/20 {
		return stored, false
	}
	m.last = merged
	return merged, true
}
