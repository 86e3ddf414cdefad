// Package apitest is an in-memory API server with the calls that package api makes.
package apitest

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
)

// Namespace is that of the Server's client.
const Namespace = "muster"

type object = map[string]any

type event struct {
	path   string
	Type   string `json:"type"`
	Object object `json:"object"`
}

// A Server stores objects by path. It ignores selectors.
type Server struct {
	Client *api.Client

	t       testing.TB
	http    *httptest.Server
	mu      sync.Mutex
	objects map[string]object
	events  []event // event i has resource version i+1
	reviews map[string]api.TokenStatus
	created map[string]bool // by path
}

// Start runs a server until the test ends.
func Start(t testing.TB) *Server {
	s := &Server{t: t, objects: map[string]object{}, reviews: map[string]api.TokenStatus{}, created: map[string]bool{}}
	s.http = httptest.NewTLSServer(s)
	t.Cleanup(func() { s.Disconnect(); s.http.Close() })
	dir := t.TempDir()
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.http.Certificate().Raw})
	for name, text := range map[string]string{"ca.crt": string(ca), "namespace": Namespace, "token": "secret"} {
		s.check(os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	var err error
	s.Client, err = api.New(s.http.URL, dir)
	s.check(err)
	return s
}

func (s *Server) check(err error) {
	if err != nil {
		s.t.Helper()
		s.t.Fatal(err)
	}
}

// Disconnect breaks all connections.
func (s *Server) Disconnect() { s.http.CloseClientConnections() }

// Put merges JSON into the object at a path, creating it if needed.
func (s *Server) Put(at, text string) {
	var patch object
	s.check(json.Unmarshal([]byte(text), &patch))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.store(at, patch)
}

// Delete removes the object at a path.
func (s *Server) Delete(at string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.store(at, nil)
	s.events[len(s.events)-1].Type = "DELETED"
	delete(s.objects, at)
}

// SetToken sets the result of a TokenReview. Other tokens are invalid.
func (s *Server) SetToken(token string, status api.TokenStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reviews[token] = status
}

// AddNodePod creates a pod of the DaemonSet, and returns the status of a token that is bound to it.
func (s *Server) AddNodePod(name, node, ip string) (token api.TokenStatus) {
	s.Put(s.Client.Path("pods/"+name), `{"metadata":{"uid":"uid-`+name+`"},"spec":{"nodeName":"`+node+`"},"status":{"hostIP":"`+ip+`"}}`)
	token.Authenticated, token.Audiences = true, []string{"muster-issuer"}
	token.User.Username = "system:serviceaccount:" + Namespace + ":muster-node"
	token.User.Extra = map[string][]string{
		"authentication.kubernetes.io/pod-name": {name}, "authentication.kubernetes.io/pod-uid": {"uid-" + name},
	}
	return token
}

func (s *Server) store(at string, patch object) {
	kind := "MODIFIED"
	if s.objects[at] == nil {
		kind = "ADDED"
	}
	metadata := object{"name": path.Base(at), "resourceVersion": strconv.Itoa(len(s.events) + 1)}
	s.objects[at] = merge(merge(s.objects[at], patch), object{"metadata": metadata})
	s.events = append(s.events, event{at, kind, s.objects[at]})
}

// merge applies a JSON merge patch to a copy of o.
func merge(o, patch object) object {
	merged := object{}
	maps.Copy(merged, o)
	for key, value := range patch {
		if inner, ok := value.(object); ok {
			was, _ := merged[key].(object)
			value = merge(was, inner)
		}
		merged[key] = value
	}
	return merged
}

func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch {
	case r.Header.Get("Authorization") != "Bearer secret":
		w.WriteHeader(http.StatusUnauthorized)
	case r.URL.Query().Has("watch"):
		s.watch(w, r)
	default:
		code, body := s.answer(r)
		w.WriteHeader(code)
		_ = json.NewEncoder(w).Encode(body)
	}
}

func (s *Server) answer(r *http.Request) (code int, body any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	at := r.URL.Path
	switch {
	case at == api.TokenReviews:
		var review api.TokenReview
		_ = json.NewDecoder(r.Body).Decode(&review)
		review.Status = s.reviews[review.Spec.Token]
		return http.StatusCreated, review
	case r.Method == http.MethodPost: // the last object that was created is stored under its collection's path
		var created object
		_ = json.NewDecoder(r.Body).Decode(&created)
		if metadata, _ := created["metadata"].(object); metadata["name"] != nil {
			name := fmt.Sprint(at, "/", metadata["name"])
			if s.created[name] {
				return http.StatusConflict, nil
			}
			s.created[name] = true
		}
		s.objects[at] = created
	case r.URL.Query().Has("resourceVersion"):
		var items []object
		for p, o := range s.objects {
			if strings.HasPrefix(p, at+"/") {
				items = append(items, o)
			}
		}
		return http.StatusOK, object{"metadata": object{"resourceVersion": strconv.Itoa(len(s.events))}, "items": items}
	case s.objects[at] == nil:
		return http.StatusNotFound, nil
	case r.Method == http.MethodPatch:
		var patch object
		_ = json.NewDecoder(r.Body).Decode(&patch)
		if patch["metadata"].(object)["resourceVersion"] != s.objects[at]["metadata"].(object)["resourceVersion"] {
			return http.StatusConflict, nil
		}
		s.store(at, patch)
	}
	return http.StatusOK, s.objects[at]
}

func (s *Server) watch(w http.ResponseWriter, r *http.Request) {
	next, _ := strconv.Atoi(r.URL.Query().Get("resourceVersion"))
	for ; r.Context().Err() == nil; time.Sleep(5 * time.Millisecond) {
		s.mu.Lock()
		events := s.events[next:]
		s.mu.Unlock()
		for _, e := range events {
			if next++; strings.HasPrefix(e.path, r.URL.Path+"/") {
				_ = json.NewEncoder(w).Encode(e)
			}
		}
		_ = http.NewResponseController(w).Flush()
	}
}

// Eventually waits until a condition holds.
func Eventually(t testing.TB, what string, holds func() bool) {
	t.Helper()
	for began := time.Now(); !holds(); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > time.Minute {
			t.Fatal("timed out waiting until " + what)
		}
	}
}
