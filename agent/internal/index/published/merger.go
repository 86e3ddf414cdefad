package published

import (
	"slices"

	"github.com/muster-hpc/muster/lazyfs"
)

// A ProfileMerger merges the startup profile of one run of a program into a stored profile. A run reports several versions of
// its profile over time. Each version replaces the previous one, because a later version leaves out reads that have turned out
// to be bulk reads (long sequential reads that are not part of startup).
type ProfileMerger struct {
	base lazyfs.Profile // the stored profile before this run's profile was merged into it
	last lazyfs.Profile // the last profile that Merge reported as changed, as it reads back from storage
}

// Merge merges version, the run's latest profile, into stored. It returns the profile to store, and whether that profile
// differs from stored. Growth of up to 5% is ignored as random variation, unless stored is this merger's own last result.
func (m *ProfileMerger) Merge(stored, version lazyfs.Profile) (_ lazyfs.Profile, changed bool) {
	storedByThisRun := len(m.last.Ranges) > 0 && slices.Equal(stored.Ranges, m.last.Ranges)
	if !storedByThisRun {
		m.base = stored
	}
	merged := m.base.Merge(version)
	if merged.Bytes() > lazyfs.MaxProfileBytes { // storing rounds it to pages
		merged, _ = lazyfs.DecodeProfile(merged.Encode())
	}
	negligible := !storedByThisRun && merged.Bytes() <= stored.Bytes()+stored.Bytes()/20
	if negligible || slices.Equal(merged.Ranges, stored.Ranges) {
		return stored, false
	}
	m.last = merged
	return merged, true
}
