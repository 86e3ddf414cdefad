package history

import (
	"cmp"
	"maps"
	"os"
	"slices"
	"strings"
)

// A listing mirrors a directory of records in memory, so that saving a record costs the same however many there are.
type listing struct {
	files  []listedFile     // by name, which is oldest first
	bytes  int64            // of all files
	shares map[string]int64 // by user
}

type listedFile struct {
	name string
	size int64
}

// fileOverhead makes a user's share reflect the number of files as well as their size.
const fileOverhead = maxBytes / maxFiles

func readListing(dir string) *listing {
	l := &listing{shares: map[string]int64{}}
	entries, _ := os.ReadDir(dir) // the first record creates it
	for _, e := range entries {
		if info, err := e.Info(); err == nil && strings.HasSuffix(e.Name(), suffix) {
			l.put(e.Name(), info.Size())
		}
	}
	return l
}

// userOf returns the uid in a file name. Names from early versions have none.
func userOf(name string) string {
	if parts := strings.Split(name, "-"); len(parts) > 2 {
		return parts[1]
	}
	return ""
}

func (l *listing) put(name string, size int64) {
	i, found := slices.BinarySearchFunc(l.files, name, func(f listedFile, name string) int { return cmp.Compare(f.name, name) })
	if found {
		l.remove(i)
	}
	l.files = slices.Insert(l.files, i, listedFile{name, size})
	l.bytes += size
	l.shares[userOf(name)] += size + fileOverhead
}

func (l *listing) remove(i int) (name string) {
	f, user := l.files[i], userOf(l.files[i].name)
	l.files = slices.Delete(l.files, i, i+1)
	l.bytes -= f.size
	l.shares[user] -= f.size + fileOverhead
	if l.shares[user] == 0 {
		delete(l.shares, user)
	}
	return f.name
}

// evict unlists the oldest file of the user with the largest share, so that one user cannot push out the others.
func (l *listing) evict() (name string) {
	user := slices.MaxFunc(slices.Collect(maps.Keys(l.shares)), func(a, b string) int { return cmp.Compare(l.shares[a], l.shares[b]) })
	return l.remove(slices.IndexFunc(l.files, func(f listedFile) bool { return userOf(f.name) == user }))
}
