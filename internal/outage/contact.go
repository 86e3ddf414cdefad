package outage

import (
	"context"
	"errors"
	"fmt"
	"net/http/httptrace"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/cachedimage"
)

// noRoute is in the error of a node that has never connected to the registry. The text is part of the protocol, because only an
// error's text and code pass between processes.
const noRoute = "the node has never connected to it"

// IsNoRoute reports whether an error says that a node cannot connect to the registry, and never has.
func IsNoRoute(err error) bool { return err != nil && strings.Contains(err.Error(), noRoute) }

// The marks of a Contact. They are empty files beside the cached data, so that neither eviction nor 'muster cache clean' removes them.
const (
	connected   = ".connected"   // at least once
	unreachable = ".unreachable" // for a whole timeout
)

// A Contact records whether this node has ever connected to a registry. It tells a node without a route, on which a cached version of
// a tag may start, from a registry that is down. The zero value records nothing, and never reports IsNoRoute.
type Contact struct {
	// HasFallback reports whether the caller can go on without the registry. It may be nil.
	HasFallback func() bool

	cache *store.Store
	marks string // their path, without the suffix
	// resolvedKey names the tag's cached manifest. Only a lookup of this node writes that, so it proves a connection too.
	resolvedKey string
}

// ContactOf returns this node's record for the registry of ref. cache may be nil.
func ContactOf(cache *store.Store, ref origin.Reference) Contact {
	if ref.IsLocal() || cache == nil {
		return Contact{}
	}
	c := Contact{cache: cache, marks: filepath.Join(cache.Dir(), "state", "registries", store.Key(ref.Registry))}
	if ref.Digest == "" {
		c.resolvedKey = cachedimage.RefKey(ref, "")
	}
	return c
}

// NoteRoute records that the node has reached the registry by other means, such as its agent.
func (c Contact) NoteRoute() { c.mark(connected) }

func (c Contact) hasNeverConnected() bool {
	return c.cache != nil && !c.has(connected) && !c.cache.Has(store.KindRef, c.resolvedKey)
}

// Ask runs a request with the registry's full timeout. A node that has already waited that long without ever connecting only tries
// briefly whether that has changed, provided that the caller has a fallback.
func (c Contact) Ask(ctx context.Context, request func(context.Context) error) error {
	hasWaited := c.has(unreachable) && c.hasNeverConnected()
	if hasWaited && c.HasFallback != nil && c.HasFallback() {
		hasConnected, err := c.Try(ctx, request)
		if !hasConnected || !origin.Unavailable(err) {
			return err
		}
	}
	_, err := c.attempt(ctx, request)
	if IsNoRoute(err) {
		c.mark(unreachable)
	}
	return err
}

// Try runs a request with a short timeout, and reports whether it has got a connection.
func (c Contact) Try(ctx context.Context, request func(context.Context) error) (hasConnected bool, _ error) {
	ctx, cancel := origin.FailFast(ctx)
	defer cancel()
	return c.attempt(ctx, request)
}

func (c Contact) attempt(ctx context.Context, request func(context.Context) error) (hasConnected bool, _ error) {
	var accepted atomic.Bool
	err := request(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		ConnectDone: func(_, _ string, err error) { accepted.CompareAndSwap(false, err == nil) }, // even if the TLS handshake then stalls
		GotConn:     func(httptrace.GotConnInfo) { accepted.Store(true) },                        // also an idle one
	}))
	hasConnected = accepted.Load() || err == nil
	switch {
	case hasConnected:
		c.mark(connected)
	case errors.Is(err, origin.ErrUnreachable) && c.hasNeverConnected():
		err = withoutRoute(err)
	}
	return hasConnected, err
}

func (c Contact) has(mark string) bool {
	_, err := os.Lstat(c.marks + mark)
	return c.cache != nil && err == nil
}

// mark ignores errors. A cache that cannot take an empty file cannot take an image either.
func (c Contact) mark(mark string) {
	if c.cache == nil || c.has(mark) {
		return
	}
	dir := filepath.Dir(c.marks)
	_ = os.Mkdir(filepath.Dir(dir), 0o700) // unlike MkdirAll, this does not bring back a deleted cache
	_ = os.Mkdir(dir, 0o700)
	_ = os.WriteFile(c.marks+mark, nil, 0o600)
}

// withoutRoute makes an error satisfy IsNoRoute. Of an origin.Error, users see only the fields, so the text goes there.
func withoutRoute(err error) error {
	cause, ok := errors.AsType[*origin.Error](err)
	if !ok {
		return fmt.Errorf("%w, and %s", err, noRoute)
	}
	marked := *cause
	marked.Message = strings.TrimPrefix(marked.Message+", and "+noRoute, ", and ")
	return &marked
}
