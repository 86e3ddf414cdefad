package open

import (
	"crypto/rand"
	"fmt"
	"io"
	"os"

	"github.com/muster-hpc/muster/agent/store"
)

// A marker is a fact about earlier starts on this node. It is a file in the cache, because each start is a separate process. Errors are
// ignored: a wrong marker only changes whether a later start waits for other nodes.
type marker struct {
	cache *store.Store
	key   string
}

var hostname = os.Hostname

func newMarker(cache *store.Store, name ...any) marker {
	node, _ := hostname() // nodes may share the cache
	return marker{cache, store.Key(node + "\n" + fmt.Sprintln(name...))}
}

func (m marker) isSet() bool { return m.cache.Has(store.KindRef, m.key) }

// setText sets the marker, with an explanation for later starts.
func (m marker) setText(text string) { _ = m.cache.PutBytes(store.KindRef, m.key, []byte(text)) }

func (m marker) text() string {
	f, err := m.cache.Get(store.KindRef, m.key)
	if err != nil {
		return ""
	}
	defer f.Close()
	text, _ := io.ReadAll(f)
	return string(text)
}

// set returns the previous state.
func (m marker) set(on bool) (was bool) {
	was = m.isSet()
	switch {
	case was == on:
	case on:
		m.setText("1")
	default:
		_ = m.cache.Delete(store.KindRef, m.key)
	}
	return was
}

// claim sets the marker, and reports whether it was clear. Of several processes that claim it at once, only one succeeds.
func (m marker) claim() bool {
	if m.isSet() {
		return false
	}
	token := rand.Text()
	own := newMarker(m.cache, "claim", token)
	own.setText(token)
	defer own.set(false)
	if err := m.cache.Link(store.KindRef, own.key, m.key); err != nil { // some file systems have no hard links
		return !m.set(true)
	}
	winner := m.text()
	return winner == token || winner == ""
}

// countStart counts a start, and returns the number of earlier ones with that name, up to maxSharedStarts.
func countStart(cache *store.Store, name string) (earlier int) {
	for earlier := range maxSharedStarts {
		isFirst := newMarker(cache, "start", earlier, name).claim()
		if isFirst {
			return earlier
		}
	}
	return maxSharedStarts
}
