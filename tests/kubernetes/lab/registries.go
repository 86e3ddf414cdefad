package lab

import (
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync"

	hosts "github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/registry"
)

// The registries, by the host names that nodes use. They have separate storage.
const (
	Public = "public.registry.test"
	Basic  = "basic.registry.test" // wants User and Password with every request
	Token  = "token.registry.test" // wants a bearer token, for which it wants User and Password
	Cloud  = "cloud.registry.test" // wants a password from the node's credential provider

	// Mirror is the site's mirror of Public. It has a CA of its own, which only containerd's configuration names.
	Mirror = "mirror.site.test"

	User     = "alice"
	Password = "correct-horse"
)

const pauseImage = Public + "/pause:1"

// registries is a TLS server in front of docker-registry processes, each behind a logging proxy.
type registries struct {
	host    *hosts.Host
	ca      keyPair
	siteCA  keyPair
	direct  map[string]string // loopback addresses that need no credentials and are not logged
	proxies map[string]*registry.Proxy
	closers []io.Closer

	withheld sync.Map // by blob digest, a channel that is closed on release
	accounts accounts

	mu       sync.Mutex
	bypassed map[string]int // blob requests that went to Public instead of Mirror, by repository
}

// start serves the registries on r.host. public is the address of a running registry.
func (r *registries) start(public string) error {
	r.ca, r.direct, r.proxies = newCA("registries"), map[string]string{Public: public}, map[string]*registry.Proxy{}
	r.siteCA, r.bypassed = newCA("site"), map[string]int{}
	for _, name := range []string{Basic, Token, Cloud} {
		dir := filepath.Join(r.host.Dir, name)
		if err := os.Mkdir(dir, 0o755); err != nil {
			return err
		}
		s, err := registry.StartDebian(dir)
		if err != nil {
			return err
		}
		r.direct[name], r.closers = s.Addr, append(r.closers, s)
	}
	mux := http.NewServeMux()
	for name, addr := range r.direct {
		upstream := registry.Upstream(addr)
		if name == Basic {
			upstream = requirePassword(upstream)
		}
		p, err := registry.StartProxy(upstream)
		if err != nil {
			return err
		}
		r.proxies[name], r.closers = p, append(r.closers, p)
		front := registry.Upstream(p.Addr).(*httputil.ReverseProxy)
		switch name {
		case Public:
			mux.Handle(Mirror+"/", front)
			mux.Handle(Public+"/", r.countBypass(front))
		case Cloud:
			mux.Handle(Cloud+"/", r.accounts.require(front))
		default:
			mux.Handle(name+"/", front)
		}
		if name != Token {
			continue
		}
		tokens, err := p.RequireTokens(registry.TokenOptions{User: User, Password: Password})
		if err != nil {
			return err
		}
		mux.Handle(Token+"/token", registry.Upstream(tokens.Addr()))
		front.ModifyResponse = func(resp *http.Response) error {
			if challenge := resp.Header.Get("Www-Authenticate"); challenge != "" {
				resp.Header.Set("Www-Authenticate", strings.Replace(challenge, "http://"+tokens.Addr(), "https://"+Token, 1))
			}
			return nil
		}
	}
	var l net.Listener
	if err := r.host.Inside(func() (err error) { l, err = net.Listen("tcp", ":443"); return err }); err != nil {
		return err
	}
	s := &http.Server{
		Handler: r.withhold(mux), ErrorLog: log.New(io.Discard, "", 0),
		TLSConfig: &tls.Config{Certificates: append(r.ca.server(Public, Basic, Token, Cloud).tls(), r.siteCA.server(Mirror).tls()...)},
	}
	r.closers = append(r.closers, s)
	go s.ServeTLS(l, "", "")
	return nil
}

// MaxAccessCheck is the most bytes of a blob that an agent requests at once to prove its access.
const MaxAccessCheck = 1024

func isAccessCheck(r *http.Request) bool {
	var first, last int64
	_, err := fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-%d", &first, &last)
	return err == nil && last-first < MaxAccessCheck
}

// withhold delays downloads of withheld blobs. Access checks pass.
func (r *registries) withhold(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		released, ok := r.withheld.Load(path.Base(req.URL.Path))
		if ok && req.Method == http.MethodGet && !isAccessCheck(req) {
			select {
			case <-released.(chan struct{}):
			case <-req.Context().Done():
				return
			}
		}
		next.ServeHTTP(w, req)
	})
}

func (r *registries) countBypass(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if repo, _, isBlob := strings.Cut(strings.TrimPrefix(req.URL.Path, "/v2/"), "/blobs/"); isBlob {
			r.mu.Lock()
			r.bypassed[repo]++
			r.mu.Unlock()
		}
		next.ServeHTTP(w, req)
	})
}

func (r *registries) bypasses(repo string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.bypassed[repo]
}

func challenge(w http.ResponseWriter) {
	w.Header().Set("Www-Authenticate", `Basic realm="lab"`)
	http.Error(w, `{"errors":[{"code":"UNAUTHORIZED","message":"authentication required"}]}`, http.StatusUnauthorized)
}

func requirePassword(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if user, password, _ := r.BasicAuth(); user != User || password != Password {
			challenge(w)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// hostsLine is the registries' entry in /etc/hosts.
func (r *registries) hostsLine() string {
	return strings.Join([]string{r.host.IP(), Public, Basic, Token, Cloud, Mirror}, " ") + "\n"
}

func (r *registries) close() {
	for _, c := range r.closers {
		_ = c.Close()
	}
}

// splitRef returns the registry and the repository of a reference.
func splitRef(ref string) (host, repo string) {
	host, repo, _ = strings.Cut(ref, "/")
	if i := strings.IndexAny(repo, ":@"); i >= 0 {
		repo = repo[:i]
	}
	return host, repo
}
