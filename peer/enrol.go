package peer

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/muster-hpc/muster/internal/revocation"
)

// How a host gets its certificate when nobody copies one there:
//
//  1. The administrator makes a token for it (NewToken): a secret that is good once, for that name and for a while, and the hash of the CA's certificate.
//  2. The host makes a key, which never leaves it, and asks the Issuer (Join). The token's hash tells it that this is the cluster's, the secret tells the
//     Issuer whose the host is.
//  3. Later it shows the certificate that it has, and gets a new one (Renew).
//
// The Issuer runs where the CA's key is, which is on no compute node.

// issuerName is in the Issuer's own certificate. No host is called so.
const issuerName = "muster-issuer"

// tokensDir holds the hashes of tokens that were not used yet, by host, in the CA's directory.
const tokensDir = "tokens"

type token struct {
	Hash    []byte    `json:"hash"` // SHA-256 of the secret
	Expires time.Time `json:"expires"`
}

// NewToken makes a token for a host with the CA in dir. One that the host had before is good no more.
func NewToken(dir, name string, life time.Duration) (string, error) {
	if err := checkName(name); err != nil || name == issuerName {
		return "", errors.Join(err, fmt.Errorf("invalid or reserved node name %q", name))
	}
	ca, _, _, err := loadCA(dir)
	if err != nil {
		return "", err
	}
	secret := make([]byte, 16)
	if _, err := rand.Read(secret); err != nil {
		return "", err
	}
	sum := sha256.Sum256(secret)
	b, err := json.Marshal(token{sum[:], time.Now().Add(life)})
	if err != nil {
		return "", err
	}
	if err := os.MkdirAll(filepath.Join(dir, tokensDir), 0o700); err != nil {
		return "", err
	}
	hash := sha256.Sum256(ca.Raw)
	encode := base64.RawURLEncoding.EncodeToString
	return encode(secret) + "." + encode(hash[:]), writeAll(filepath.Join(dir, tokensDir), []file{{name, b, 0o600}})
}

// spend uses a token, once.
func spend(dir, name, secret string) error {
	refused := fmt.Errorf("%w: invalid token for node %s: it was used, has expired, or was issued for another node", ErrDenied, name)
	if checkName(name) != nil {
		return refused
	}
	path := filepath.Join(dir, tokensDir, name)
	var t token
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return refused
	}
	if err == nil {
		err = json.Unmarshal(b, &t)
	}
	if err != nil {
		return err
	}
	raw, err := base64.RawURLEncoding.DecodeString(secret)
	sum := sha256.Sum256(raw)
	if err != nil || subtle.ConstantTimeCompare(sum[:], t.Hash) != 1 || time.Now().After(t.Expires) {
		return refused
	}
	if os.Remove(path) != nil { // of two who come with it at once, one
		return refused
	}
	return nil
}

type enrolment struct {
	Name   string `json:"name"`
	Secret string `json:"secret,omitempty"` // none: the certificate that is shown counts
	Key    []byte `json:"key"`              // public, PKIX
}

type enrolled struct {
	CA, Cert, Gossip []byte
	Error            string `json:",omitempty"`
}

const maxEnrolment = 64 << 10

// An Issuer gives certificates to hosts.
type Issuer struct {
	Dir  string        // of the CA
	Life time.Duration // of certificates
	Log  *slog.Logger
	// Tokens, if not nil, serves TokenPath: it gives tokens to nodes that authenticate by other means.
	Tokens http.Handler
	// Reports, if not nil, serves ReportsPath: it gives users the records of their jobs.
	Reports http.Handler
}

// The routes of Issuer.Tokens and Issuer.Reports.
const (
	TokenPath   = "/token"
	ReportsPath = "/reports"
)

// Serve answers on l until ctx ends.
func (i *Issuer) Serve(ctx context.Context, l net.Listener) error {
	s := &http.Server{
		Handler: http.HandlerFunc(i.answer), ReadTimeout: 10 * time.Second, WriteTimeout: 10 * time.Second, MaxHeaderBytes: 16 << 10,
		ErrorLog: slog.NewLogLogger(i.Log.Handler(), slog.LevelDebug),
		TLSConfig: &tls.Config{
			MinVersion: tls.VersionTLS13, ClientAuth: tls.VerifyClientCertIfGiven, SessionTicketsDisabled: true,
			GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return i.tls() },
		},
	}
	stop := context.AfterFunc(ctx, func() { _ = s.Close() })
	defer stop()
	if err := s.ServeTLS(l, "", ""); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// tls is made for each connection: the CA may have changed.
func (i *Issuer) tls() (*tls.Config, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	cert, text, err := sign(i.Dir, issuerName, key.Public(), nil, time.Hour)
	if err != nil {
		return nil, err
	}
	ca, _, _, err := loadCA(i.Dir)
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(text)
	return &tls.Config{
		MinVersion: tls.VersionTLS13, ClientAuth: tls.VerifyClientCertIfGiven, ClientCAs: pool, SessionTicketsDisabled: true,
		Certificates: []tls.Certificate{{Certificate: [][]byte{cert, ca.Raw}, PrivateKey: key}},
	}, nil
}

func (i *Issuer) answer(w http.ResponseWriter, r *http.Request) {
	if i.Tokens != nil && r.URL.Path == TokenPath {
		i.Tokens.ServeHTTP(w, r)
		return
	}
	if i.Reports != nil && r.URL.Path == ReportsPath {
		i.Reports.ServeHTTP(w, r)
		return
	}
	if r.URL.Path == revocation.Path {
		i.serveRevoked(w)
		return
	}
	a, name, err := i.enrol(r)
	if err != nil {
		i.Log.Warn("certificate request failed", "host", name, "from", r.RemoteAddr, "cause", err)
		a = enrolled{Error: err.Error()}
		if !errors.Is(err, ErrDenied) { // what is wrong here is nobody's business
			a.Error = "the issuer failed; see its log"
		}
		w.WriteHeader(http.StatusForbidden)
	} else {
		i.Log.Info("issued a certificate", "host", name, "from", r.RemoteAddr, "life", i.Life)
	}
	_ = json.NewEncoder(w).Encode(a)
}

func (i *Issuer) enrol(r *http.Request) (a enrolled, name string, err error) {
	var q enrolment
	if err := json.NewDecoder(io.LimitReader(r.Body, maxEnrolment)).Decode(&q); err != nil {
		return a, "", fmt.Errorf("%w: %w", ErrDenied, err)
	}
	parsed, err := x509.ParsePKIXPublicKey(q.Key)
	key, ok := parsed.(*ecdsa.PublicKey)
	if err != nil || !ok || key.Curve != elliptic.P256() {
		return a, q.Name, fmt.Errorf("%w: not a P-256 key", ErrDenied)
	}
	if q.Secret != "" {
		err = spend(i.Dir, q.Name, q.Secret)
	} else if len(r.TLS.VerifiedChains) == 0 {
		err = fmt.Errorf("%w: a token or a certificate of this cluster is required", ErrDenied)
	} else {
		err = i.mayRenew(*r.TLS, q.Name)
	}
	if err != nil {
		return a, q.Name, err
	}
	cert, ca, err := sign(i.Dir, q.Name, key, nil, i.Life)
	if err != nil {
		return a, q.Name, err
	}
	a.CA, a.Cert = ca, pemOf("CERTIFICATE", cert)
	a.Gossip, err = os.ReadFile(filepath.Join(i.Dir, GossipFile))
	return a, q.Name, err
}

func (i *Issuer) mayRenew(s tls.ConnectionState, name string) error {
	if err := named(s, name); err != nil {
		return err
	}
	revoked, err := revocation.Read(i.Dir)
	if revoked.Has(s.PeerCertificates[0]) {
		return revokedError(name)
	}
	return err
}

func (i *Issuer) serveRevoked(w http.ResponseWriter) {
	revoked, err := revocation.Read(i.Dir)
	if err != nil {
		i.Log.Error("cannot read the revoked certificates", "cause", err)
		http.Error(w, "see the issuer's log", http.StatusServiceUnavailable)
		return
	}
	_ = json.NewEncoder(w).Encode(revoked)
}

// Join gets a host what it needs to be of the cluster from the Issuer at addr, for a token.
func Join(ctx context.Context, addr, name, token string) (*Issued, error) {
	secret, hash, ok := strings.Cut(strings.TrimSpace(token), ".")
	want, err := base64.RawURLEncoding.DecodeString(hash)
	if !ok || secret == "" || err != nil || len(want) != sha256.Size {
		return nil, errors.New("malformed token; create one with 'muster agent token'")
	}
	return enrol(ctx, addr, enrolment{Name: name, Secret: secret}, &tls.Config{VerifyConnection: func(s tls.ConnectionState) error {
		for _, c := range s.PeerCertificates {
			if sum := sha256.Sum256(c.Raw); subtle.ConstantTimeCompare(sum[:], want) == 1 {
				roots := x509.NewCertPool()
				roots.AddCert(c)
				return isIssuer(s, roots)
			}
		}
		return fmt.Errorf("%w: the issuer and the token belong to different clusters", ErrDenied)
	}})
}

// Renew gets a host a new certificate for the one in dir, which has to be good still.
func Renew(ctx context.Context, addr, dir string) (*Issued, error) {
	id, err := LoadIdentity(dir)
	if err != nil {
		return nil, err
	}
	cert, pool := id.now()
	return enrol(ctx, addr, enrolment{Name: id.Name()}, &tls.Config{
		Certificates: []tls.Certificate{*cert}, VerifyConnection: func(s tls.ConnectionState) error { return isIssuer(s, pool) },
	})
}

func isIssuer(s tls.ConnectionState, roots *x509.CertPool) error {
	if _, err := s.PeerCertificates[0].Verify(x509.VerifyOptions{Roots: roots}); err != nil {
		return fmt.Errorf("%w: %w", ErrDenied, err)
	}
	return named(s, issuerName)
}

func enrol(ctx context.Context, addr string, q enrolment, c *tls.Config) (*Issued, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	if q.Key, err = x509.MarshalPKIXPublicKey(key.Public()); err != nil {
		return nil, err
	}
	b, err := json.Marshal(q)
	if err != nil {
		return nil, err
	}
	c.MinVersion = tls.VersionTLS13
	c.InsecureSkipVerify = true // VerifyConnection looks at the chain and the name, whatever the address is called
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+addr+"/", strings.NewReader(string(b)))
	if err != nil {
		return nil, err
	}
	t := &http.Transport{TLSClientConfig: c, DisableKeepAlives: true}
	resp, err := t.RoundTrip(r)
	if err != nil {
		return nil, fmt.Errorf("issuer %s: %w", addr, err)
	}
	defer resp.Body.Close()
	var a enrolled
	if err := json.NewDecoder(io.LimitReader(resp.Body, 1<<20)).Decode(&a); err != nil {
		return nil, fmt.Errorf("issuer %s: %w: %w", addr, ErrProtocol, err)
	}
	if a.Error != "" {
		return nil, fmt.Errorf("issuer %s: %w: %s", addr, ErrDenied, strings.TrimPrefix(a.Error, ErrDenied.Error()+": "))
	}
	return &Issued{Name: q.Name, CA: a.CA, Cert: a.Cert, Gossip: a.Gossip, Key: pemOf("PRIVATE KEY", private)}, nil
}
