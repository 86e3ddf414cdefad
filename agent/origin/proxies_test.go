package origin

import (
	"bytes"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/registry"
	"github.com/muster-hpc/muster/ztoc"
)

// rewriting is a proxy that changes the status and header of every 206, and refuses HEAD for blobs.
func rewriting(t *testing.T, next http.Handler, change func(http.Header) (status int)) (host string) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodHead && strings.Contains(r.URL.Path, "/blobs/") {
			w.WriteHeader(http.StatusMethodNotAllowed)
			return
		}
		got := httptest.NewRecorder()
		next.ServeHTTP(got, r)
		if got.Code == http.StatusPartialContent {
			got.Code = change(got.Header())
		}
		maps.Copy(w.Header(), got.Header())
		w.WriteHeader(got.Code)
		w.(http.Flusher).Flush()
		_, _ = io.Copy(w, got.Body)
	}))
	t.Cleanup(s.Close)
	return s.Listener.Addr().String()
}

func TestProxiesThatMislabelRanges(t *testing.T) {
	without := func(key string, status int) func(http.Header) int {
		return func(h http.Header) int {
			h.Del(key)
			return status
		}
	}
	for name, c := range map[string]struct {
		change func(http.Header) int
		ranges bool // can still be used
	}{
		"200 with Content-Range":    {without("", http.StatusOK), true},
		"200, chunked":              {without("Content-Length", http.StatusOK), true},
		"200 without Content-Range": {without("Content-Range", http.StatusOK), false},
		"206 without Content-Range": {without("Content-Range", http.StatusPartialContent), false},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, registry.Options{})
			repo := openRepo(t, newClient(t, quick()), rewriting(t, registry.Upstream(w.Addr), c.change)+"/test:one")
			for _, r := range []ztoc.Range{{End: 1}, {End: layerSize}, {}, {Start: layerSize - 1, End: layerSize}, middle} {
				wantRange(t, repo, r)
			}
			if repo.RangesIgnored() == c.ranges {
				t.Errorf("RangesIgnored is %v", repo.RangesIgnored())
			}
			if size, err := repo.BlobSize(t.Context(), layer().Digest); c.ranges && (err != nil || size != layerSize) {
				t.Errorf("the blob has %d bytes: %v", size, err)
			}
		})
	}
}

func TestWebFileBehindProxyThatAnswersRangesWith200(t *testing.T) {
	_, content := smallSquashfs(t)
	host := rewriting(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.ServeContent(w, r, "", time.Unix(1, 0), bytes.NewReader(content))
	}), func(http.Header) int { return http.StatusOK })
	repo := openRepo(t, newClient(t, quick()), "http://"+host+"/tool:1.2--h0_0")
	img, err := repo.Resolve(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	if got, err := readOnlyLayer(t, repo, img); err != nil || !bytes.Equal(got, content) {
		t.Errorf("read %d of %d bytes: %v", len(got), len(content), err)
	}
}

func TestRefusedPushShowsTheReason(t *testing.T) {
	for detail, want := range map[string]string{
		`"unknown media type: x/y"`:       "MANIFEST_INVALID: manifest invalid: unknown media type: x/y;",
		`{"message":"x/y is not listed"}`: "x/y is not listed",
		`["x/y is not listed"]`:           "x/y is not listed",
		`{}`:                              "manifest invalid;",
		`"manifest invalid"`:              "MANIFEST_INVALID: manifest invalid;",
	} {
		w := newWorld(t, registry.Options{})
		repo := w.open(quick())
		m, err := repo.Manifest(t.Context(), "one")
		if err != nil {
			t.Fatal(err)
		}
		w.Inject(registry.Match{Method: http.MethodPut}, 0,
			registry.Answer(400, `{"errors":[{"code":"MANIFEST_INVALID","message":"manifest invalid","detail":`+detail+`}]}`))
		_, err = repo.PushManifest(t.Context(), m.MediaType, m.Body, "new")
		wantError(t, err, ErrProtocol, want, "accepts this media type")
	}
}

func TestImageFileWithColonInItsName(t *testing.T) {
	path, _ := smallSquashfs(t)
	dir := filepath.Dir(path)
	resolve := func(name string) error {
		ref, err := ParseReferenceIn(PreferFile(name, dir), dir)
		if err != nil {
			return err
		}
		if again, err := ParseReference(ref.String()); err != nil || again != ref || ref.File == "" {
			t.Fatalf("%s is %+v, and then %+v: %v", name, ref, again, err)
		}
		f := OpenFile(ref, FileOptions{})
		defer f.Close()
		_, err = f.Resolve(t.Context(), "")
		return err
	}
	for _, name := range []string{"tool:1.2--h0_0", "tool:latest", "a:b:c", "mulled-v2-ab:cd-0", "t@" + string(ztoc.DigestOf(nil)) + ".sif"} {
		if err := os.Link(path, filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
		for _, spelled := range []string{dir + "/" + name, "./" + name, name} {
			if err := resolve(spelled); err != nil {
				t.Errorf("%s: %v", spelled, err)
			}
		}
	}
	wantError(t, resolve(dir+"/layout:1"), ErrUsage, "oci:"+dir+"/layout:1")
}

func TestRefusalInAnotherFormatShowsTheReason(t *testing.T) {
	for status, body := range map[int]string{409: `{"errors":[{"status":409,"message":"not listed"}]}`, 415: "not listed"} {
		w := newWorld(t, registry.Options{})
		repo := w.open(quick())
		m, err := repo.Manifest(t.Context(), "one")
		if err != nil {
			t.Fatal(err)
		}
		w.Inject(registry.Match{Method: http.MethodPut}, 0, registry.Answer(status, body))
		_, err = repo.PushManifest(t.Context(), m.MediaType, m.Body, "new")
		wantError(t, err, ErrProtocol, "not listed")
	}
}
