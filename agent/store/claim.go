package store

import (
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/ztoc"
)

// Claim tells other processes that this one is fetching r. If another process has claimed part of r, Claim claims
// nothing and returns the conflicting range as by. Claims are advisory byte-range locks on the file, so the kernel
// releases those of a killed process. All handles of one Store share their claims.
func (b *Blob) Claim(r ztoc.Range) (by ztoc.Range, ok bool) {
	r = b.clip(r)
	if r.Empty() || !b.acquireMapping() {
		return ztoc.Range{}, true
	}
	defer b.releaseMapping()
	fd := b.file.f.Fd()
	for range 10 {
		lk := unix.Flock_t{Type: unix.F_WRLCK, Start: r.Start, Len: r.Len()}
		err := unix.FcntlFlock(fd, unix.F_OFD_SETLK, &lk)
		if err == unix.EINTR {
			continue
		}
		if err != unix.EAGAIN && err != unix.EACCES {
			return ztoc.Range{}, true // locked, or the file system does not support these locks
		}
		lk = unix.Flock_t{Type: unix.F_WRLCK, Start: r.Start, Len: r.Len()}
		if unix.FcntlFlock(fd, unix.F_OFD_GETLK, &lk) != nil {
			return ztoc.Range{}, true
		}
		if lk.Type != unix.F_UNLCK { // else it was released in between
			return ztoc.Range{Start: lk.Start, End: lk.Start + lk.Len}, false
		}
	}
	return ztoc.Range{}, true
}

// Release ends a claim on r.
func (b *Blob) Release(r ztoc.Range) {
	r = b.clip(r)
	if r.Empty() || !b.acquireMapping() {
		return
	}
	defer b.releaseMapping()
	lk := unix.Flock_t{Type: unix.F_UNLCK, Start: r.Start, Len: r.Len()}
	unix.FcntlFlock(b.file.f.Fd(), unix.F_OFD_SETLK, &lk) // if this fails, other processes only wait a little longer
}

// WillNeed starts to read r into the page cache.
func (b *Blob) WillNeed(r ztoc.Range) {
	r = b.clip(r)
	if r.Empty() || !b.acquireMapping() {
		return
	}
	defer b.releaseMapping()
	unix.Fadvise(int(b.file.f.Fd()), r.Start, r.Len(), unix.FADV_WILLNEED) // this is only a hint, so errors are ignored
}
