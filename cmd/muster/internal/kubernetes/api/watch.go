package api

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"
)

// watchTimeout is the least time after which the API server ends a watch. It is then resumed.
const watchTimeout = 5 * time.Minute

// A Cache is a local copy of a collection of objects.
type Cache[T Object] struct {
	mu      sync.Mutex
	objects map[string]T // by name; nil until the first list
}

// Objects returns the objects in no particular order. known is false until the API server has answered.
func (c *Cache[T]) Objects() (objects []T, known bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Values(c.objects)), c.objects != nil
}

// Follow keeps the cache equal to the collection at path until ctx ends. The selector is a query parameter such as
// "labelSelector=app=muster", or empty. While the API server is unreachable, the cache keeps its contents.
func (c *Cache[T]) Follow(ctx context.Context, client *Client, path, selector string) {
	query, _ := url.ParseQuery(selector)
	for pause := time.Second; ; pause = min(2*pause, 30*time.Second) {
		version, err := c.list(ctx, client, path, query)
		for err == nil {
			began := time.Now()
			version, err = c.watch(ctx, client, path, query, version)
			if time.Since(began) < time.Second {
				break // do not spin on a server that ends each watch at once
			}
			pause = time.Second
		}
		if err != nil && ctx.Err() == nil && !errors.Is(err, errExpired) {
			slog.Warn("cannot watch the Kubernetes API; retrying", "cause", err)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause/2 + rand.N(pause)):
		}
	}
}

func (c *Cache[T]) list(ctx context.Context, client *Client, path string, query url.Values) (version string, err error) {
	var list struct {
		Metadata struct{ ResourceVersion string }
		Items    []T
	}
	query = maps.Clone(query)
	query.Set("resourceVersion", "0") // from the API server's cache, not from etcd
	if err := client.Get(ctx, path+"?"+query.Encode(), &list); err != nil {
		return "", err
	}
	objects := map[string]T{}
	for _, o := range list.Items {
		objects[o.metadata().Name] = o
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.objects = objects
	return list.Metadata.ResourceVersion, nil
}

// errExpired means that a watch cannot be resumed, which is routine.
var errExpired = errors.New("the watch has expired")

// watch applies the changes after a version until the server ends the response, and returns the last version.
func (c *Cache[T]) watch(ctx context.Context, client *Client, path string, query url.Values, version string) (string, error) {
	timeout := watchTimeout + rand.N(watchTimeout)
	ctx, cancel := context.WithTimeout(ctx, timeout+requestTimeout)
	defer cancel()
	query = maps.Clone(query)
	query.Set("watch", "true")
	query.Set("allowWatchBookmarks", "true")
	query.Set("resourceVersion", version)
	query.Set("timeoutSeconds", fmt.Sprint(int(timeout.Seconds())))
	body, err := client.send(ctx, http.MethodGet, path+"?"+query.Encode(), nil)
	if err != nil {
		return "", err
	}
	defer body.Close()
	return c.apply(body, version)
}

// apply reads a stream of events.
func (c *Cache[T]) apply(events io.Reader, version string) (string, error) {
	for d := json.NewDecoder(events); ; {
		var event struct {
			Type   string
			Object json.RawMessage
		}
		if err := d.Decode(&event); err == io.EOF {
			return version, nil
		} else if err != nil {
			return "", err
		}
		if event.Type == "ERROR" {
			return "", errExpired
		}
		var o T
		if err := json.Unmarshal(event.Object, &o); err != nil {
			return "", err
		}
		version = o.metadata().ResourceVersion
		c.mu.Lock()
		switch event.Type {
		case "ADDED", "MODIFIED":
			c.objects[o.metadata().Name] = o
		case "DELETED":
			delete(c.objects, o.metadata().Name)
		}
		c.mu.Unlock()
	}
}
