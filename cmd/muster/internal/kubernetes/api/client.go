// Package api is a client for the few Kubernetes API calls that muster makes. It stands in for client-go, whose
// initialization every prolog and mount process would pay for.
package api

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// ServiceAccountDir is where kubelet mounts a pod's credentials.
const ServiceAccountDir = "/var/run/secrets/kubernetes.io/serviceaccount"

const requestTimeout = time.Minute

// Errors that callers decide on.
var (
	ErrNotFound = errors.New("not found")
	ErrConflict = errors.New("the object has changed")
)

// A Client calls the API server with a pod's service account. It is safe for concurrent use.
type Client struct {
	Namespace string // of the pod

	server    string
	tokenFile string // read for each request, because kubelet rotates it
	http      *http.Client
}

// InCluster returns the client of a pod whose credentials are in dir.
func InCluster(dir string) (*Client, error) {
	host, port := os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")
	if host == "" {
		return nil, errors.New("KUBERNETES_SERVICE_HOST is not set: this command runs in a pod of muster's chart")
	}
	return New("https://"+net.JoinHostPort(host, cmp.Or(port, "443")), dir)
}

// New returns a client of the server at a URL. dir holds the files ca.crt, namespace and token.
func New(server, dir string) (*Client, error) {
	ca, caErr := os.ReadFile(filepath.Join(dir, "ca.crt"))
	namespace, err := os.ReadFile(filepath.Join(dir, "namespace"))
	if err = cmp.Or(caErr, err); err != nil {
		return nil, fmt.Errorf("service account: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(ca) {
		return nil, fmt.Errorf("service account: no certificate in %s/ca.crt", dir)
	}
	return &Client{
		Namespace: strings.TrimSpace(string(namespace)), server: server, tokenFile: filepath.Join(dir, "token"),
		http: &http.Client{Transport: &http.Transport{
			TLSClientConfig: &tls.Config{RootCAs: roots}, TLSHandshakeTimeout: 10 * time.Second,
			DialContext:       (&net.Dialer{Timeout: 10 * time.Second}).DialContext,
			ForceAttemptHTTP2: true, HTTP2: &http.HTTP2Config{SendPingTimeout: 30 * time.Second},
		}},
	}, nil
}

// Path returns the path of a core resource in the client's namespace, such as Path("pods/name").
func (c *Client) Path(resource string) string {
	return "/api/v1/namespaces/" + c.Namespace + "/" + resource
}

// Get reads the object at path into out.
func (c *Client) Get(ctx context.Context, path string, out any) error {
	return c.call(ctx, http.MethodGet, path, nil, out)
}

// Create posts an object and reads the response into out.
func (c *Client) Create(ctx context.Context, path string, object, out any) error {
	return c.call(ctx, http.MethodPost, path, object, out)
}

// Patch replaces the given fields of an object, unless it has changed since it had that metadata (ErrConflict).
func (c *Client) Patch(ctx context.Context, path string, seen Metadata, field string, value any) error {
	patch := map[string]any{"metadata": map[string]string{"resourceVersion": seen.ResourceVersion}, field: value}
	return c.call(ctx, http.MethodPatch, path, patch, new(struct{}))
}

func (c *Client) call(ctx context.Context, method, path string, in, out any) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	body, err := c.send(ctx, method, path, in)
	if err != nil {
		return err
	}
	defer body.Close()
	if err := json.NewDecoder(body).Decode(out); err != nil {
		return fmt.Errorf("%s %s: %w", method, path, err)
	}
	return nil
}

// send returns the body of a successful response.
func (c *Client) send(ctx context.Context, method, path string, in any) (io.ReadCloser, error) {
	token, err := os.ReadFile(c.tokenFile)
	if err != nil {
		return nil, err
	}
	var body []byte
	if in != nil {
		if body, err = json.Marshal(in); err != nil {
			return nil, err
		}
	}
	r, err := http.NewRequestWithContext(ctx, method, c.server+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
	r.Header.Set("User-Agent", "muster")
	r.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		r.Header.Set("Content-Type", "application/merge-patch+json")
	}
	resp, err := c.http.Do(r)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode/100 == 2 {
		return resp.Body, nil
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusNotFound:
		err = ErrNotFound
	case http.StatusConflict:
		err = ErrConflict
	default:
		var status struct{ Message string }
		_ = json.NewDecoder(io.LimitReader(resp.Body, 64<<10)).Decode(&status) // a proxy's error page has none
		err = errors.New(cmp.Or(status.Message, resp.Status))
	}
	return nil, fmt.Errorf("%s %s: %w", method, path, err)
}
