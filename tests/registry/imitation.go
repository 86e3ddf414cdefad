package registry

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

// An Imitation is a private registry with a Personality. It is a handler for [StartProxy], and accepts any user name.
type Imitation struct {
	ImmutableTags atomic.Bool

	p       Personality
	storage *embedded
	epoch   atomic.Int64 // part of the password, of tokens and of signed paths
	tagging sync.Mutex   // makes the check of a tag and its change one step
}

// Imitate returns a registry that keeps everything in dir.
func Imitate(dir string, p Personality) (*Imitation, error) {
	h, err := NewHandler(dir, Options{})
	if err != nil {
		return nil, err
	}
	return &Imitation{p: p, storage: h.(*embedded)}, nil
}

// Password returns the password that is valid now.
func (m *Imitation) Password() string { return fmt.Sprint("password", m.epoch.Load()) }

// Expire invalidates the password, all tokens and all signed paths.
func (m *Imitation) Expire() { m.epoch.Add(1) }

// Create adds an empty repository.
func (m *Imitation) Create(repo string) error { return os.MkdirAll(m.storage.repoPath(repo), 0o755) }

// Manifests counts those of a repository, with or without tags.
func (m *Imitation) Manifests(repo string) int {
	return len(names(m.storage.repoPath(repo, "manifests")))
}

func (m *Imitation) exists(repo string) bool {
	_, err := os.Stat(m.storage.repoPath(repo))
	return err == nil
}

func (m *Imitation) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	const downloads = "/artifacts-downloads/"
	q, signed := parsePath(r.URL.Path), fmt.Sprint(downloads, m.epoch.Load(), "/")
	switch {
	case r.URL.Path == "/token":
		m.issueToken(w, r)
	case strings.HasPrefix(r.URL.Path, signed):
		m.storage.blob(w, r, question{ref: strings.TrimPrefix(r.URL.Path, signed)})
	case strings.HasPrefix(r.URL.Path, downloads):
		refuse(w, http.StatusForbidden, "DENIED", "this address has expired")
	case !m.admit(w, r, q):
	case m.p.NeedsRepository && q.kind != Ping && !m.exists(q.repo):
		refuse(w, http.StatusNotFound, "NAME_UNKNOWN", "there is no such repository")
	case m.p.ownStorage && q.kind == Blob && r.Method == http.MethodGet:
		http.Redirect(w, r, signed+q.ref, http.StatusFound)
	case q.kind == Manifest:
		m.manifest(w, r, q)
	default:
		m.storage.ServeHTTP(w, r)
	}
}

func (m *Imitation) issueToken(w http.ResponseWriter, r *http.Request) {
	if _, password, _ := r.BasicAuth(); password != m.Password() {
		refuse(w, http.StatusUnauthorized, "UNAUTHORIZED", "wrong password")
		return
	}
	token := "none"
	repo, actions, _ := strings.Cut(strings.TrimPrefix(r.FormValue("scope"), "repository:"), ":")
	if m.p.createsByToken && strings.Contains(actions, "push") {
		_ = m.Create(repo) // after a failure, the token grants nothing
	}
	if !m.p.createsByToken || m.exists(repo) {
		token = fmt.Sprint(m.epoch.Load(), ":", repo, ":", actions)
	}
	_ = json.NewEncoder(w).Encode(map[string]string{"token": token})
}

// admit lets an authorized request pass, and answers any other.
func (m *Imitation) admit(w http.ResponseWriter, r *http.Request, q question) bool {
	required := fmt.Sprint("Bearer ", m.epoch.Load(), ":", q.repo, ":pull")
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		required += ",push"
	}
	_, password, hasPassword := r.BasicAuth()
	status := http.StatusUnauthorized
	switch {
	case m.p.basicAuth && password == m.Password(), strings.HasPrefix(r.Header.Get("Authorization"), required):
		return true
	case m.p.basicAuth && hasPassword:
		status = http.StatusForbidden
	case m.p.basicAuth:
		w.Header().Set("Www-Authenticate", `Basic realm="imitation"`)
	default:
		w.Header().Set("Www-Authenticate", fmt.Sprintf(`Bearer realm="http://%s/token",service="imitation"`, r.Host))
	}
	refuse(w, status, "UNAUTHORIZED", "no access to this repository")
	return false
}

func (m *Imitation) manifest(w http.ResponseWriter, r *http.Request, q question) {
	body, _ := io.ReadAll(io.LimitReader(r.Body, maxManifest+1)) // the storage refuses a truncated manifest
	r.Body = io.NopCloser(bytes.NewReader(body))
	m.tagging.Lock()
	defer m.tagging.Unlock()
	if no := m.checkRules(r.Method, q, body); no.status != 0 {
		refuse(w, no.status, no.code, no.message)
		return
	}
	if r.Method == http.MethodDelete {
		for _, tag := range m.tagsOf(q.repo, q.ref) {
			_ = os.Remove(m.storage.repoPath(q.repo, "tags", tag))
		}
	}
	m.storage.ServeHTTP(w, r)
}

// checkRules returns the zero refusal if a request for a manifest is allowed.
func (m *Imitation) checkRules(method string, q question, body []byte) refusal {
	digest, byTag := q.ref, !reDigest.MatchString(q.ref)
	if byTag {
		digest = m.digestOf(q.repo, q.ref)
	}
	stored, _ := os.ReadFile(m.storage.blobPath(digest)) // it may be new
	tagged := len(m.tagsOf(q.repo, digest)) > 0
	immutable := tagged && m.ImmutableTags.Load() && m.p.OffersImmutableTags()
	put, del := method == http.MethodPut, method == http.MethodDelete
	switch {
	case put && m.p.imageTypesOnly && !isImage(body):
		return refusal{http.StatusBadRequest, "MANIFEST_INVALID", "unknown media type"}
	case del && (m.p.NoDeletion || byTag && !m.p.untagsFirst):
		return refusal{http.StatusMethodNotAllowed, "UNSUPPORTED", "not supported"}
	case put && immutable && byTag, del && immutable && m.p.ProtectsTags:
		return m.p.immutable
	case del && m.p.untagsFirst && tagged && !byTag:
		return refusal{http.StatusBadRequest, "GOOGLE_MANIFEST_DANGLING_TAG", "a tag still names this manifest"}
	case !put && !del && m.p.scansImages && isImage(stored):
		return refusal{http.StatusPreconditionFailed, "PROJECTPOLICYVIOLATION", "this image has not been scanned"}
	}
	return refusal{}
}

// digestOf returns "" for a missing tag.
func (m *Imitation) digestOf(repo, tag string) string {
	digest, _ := os.ReadFile(m.storage.repoPath(repo, "tags", tag))
	return string(digest)
}

func (m *Imitation) tagsOf(repo, digest string) []string {
	return slices.DeleteFunc(names(m.storage.repoPath(repo, "tags")), func(tag string) bool { return m.digestOf(repo, tag) != digest })
}

func isImage(manifest []byte) bool {
	return bytes.Contains(manifest, []byte("vnd.oci.image.config")) || bytes.Contains(manifest, []byte("vnd.docker.container.image"))
}
