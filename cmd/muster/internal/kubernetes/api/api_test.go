package api_test

import (
	"errors"
	"slices"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api/apitest"
)

func TestCacheFollowsAcrossDisconnects(t *testing.T) {
	s := apitest.Start(t)
	var cache api.Cache[api.Node]
	if _, known := cache.Objects(); known {
		t.Fatal("an unfilled cache claims that there are no objects")
	}
	holds := func(want ...string) {
		t.Helper()
		apitest.Eventually(t, "the cache is current", func() bool {
			nodes, _ := cache.Objects()
			return len(nodes) == len(want) && !slices.ContainsFunc(nodes, func(n api.Node) bool { return !slices.Contains(want, n.Name) })
		})
	}
	s.Put("/api/v1/nodes/a", "{}")
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() { cache.Follow(t.Context(), s.Client, "/api/v1/nodes", "") })
	holds("a")
	s.Put("/api/v1/nodes/b", "{}")
	s.Delete("/api/v1/nodes/a")
	holds("b")
	s.Disconnect()
	s.Delete("/api/v1/nodes/b")
	s.Put("/api/v1/nodes/c", "{}")
	holds("c")
}

func TestPatchOfChangedObject(t *testing.T) {
	s := apitest.Start(t)
	path := s.Client.Path("configmaps/x")
	var m api.ConfigMap
	if err := s.Client.Get(t.Context(), path, &m); !errors.Is(err, api.ErrNotFound) {
		t.Fatal(err)
	}
	s.Put(path, "{}")
	if err := s.Client.Get(t.Context(), path, &m); err != nil {
		t.Fatal(err)
	}
	for _, want := range []error{nil, api.ErrConflict} {
		if err := s.Client.Patch(t.Context(), path, m.Metadata, "data", map[string]string{"a": "b"}); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}
