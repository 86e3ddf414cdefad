package enroll

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/await"
	"github.com/muster-hpc/muster/internal/revocation"
	"github.com/muster-hpc/muster/peer"
)

const (
	// revokedEvery is the shortest time between two requests of a node for the revoked certificates. The longest is twice that.
	revokedEvery   = 90 * time.Second
	maxRevokedList = 16 << 20
)

// Revoke shuts out nodes in the CA's directory, or with undo lets them get new certificates.
func Revoke(caDir string, nodes []string, undo bool) error {
	key, err := os.Open(filepath.Join(caDir, peer.CAKeyFile))
	if err != nil {
		return fmt.Errorf("%w; name the directory of the cluster's CA, on the controller", err)
	}
	defer key.Close()
	if err := unix.Flock(int(key.Fd()), unix.LOCK_EX|unix.LOCK_NB); errors.Is(err, unix.EWOULDBLOCK) {
		return errors.New("another revocation is in progress; try again")
	}
	list, err := revocation.Read(caDir)
	if err != nil {
		return err
	}
	for _, node := range nodes {
		switch {
		case !undo:
			list.Nodes[node] = revocation.Entry{}
		case list.IsShutOut(node):
			list.Nodes[node] = revocation.Entry{Readmitted: time.Now().Unix()}
		default:
			return fmt.Errorf("node %s is not shut out", node)
		}
	}
	return list.Write(caDir)
}

// FollowRevoked copies the issuer's revoked certificates into the directory keys until ctx ends. It calls reload after each change.
func FollowRevoked(ctx context.Context, issuer, keys string, reload func() error) {
	var wasFailing bool
	for ctx.Err() == nil {
		err := updateRevoked(ctx, issuer, keys, reload)
		if err != nil && !wasFailing && ctx.Err() == nil {
			slog.Warn("cannot update the list of revoked certificates", "cause", err)
		}
		wasFailing = err != nil
		_ = await.Sleep(ctx, revokedEvery+rand.N(revokedEvery))
	}
}

func updateRevoked(ctx context.Context, issuer, keys string, reload func() error) error {
	list, err := fetchRevoked(ctx, issuer, keys)
	if err != nil {
		return err
	}
	have, err := revocation.Read(keys)
	for node, entry := range have.Nodes {
		if _, isListed := list.Nodes[node]; !isListed { // the CA was restored from a backup
			list.Nodes[node] = entry
		}
	}
	if err == nil && maps.Equal(have.Nodes, list.Nodes) {
		return nil
	}
	if err := list.Write(keys); err != nil {
		return err
	}
	return reload()
}

func fetchRevoked(ctx context.Context, issuer, keys string) (none revocation.List, _ error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	ca, err := os.ReadFile(filepath.Join(keys, peer.CAFile))
	if err != nil {
		return none, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+Addr(issuer)+revocation.Path, nil)
	if err != nil {
		return none, err
	}
	t := &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: issuerName}}
	resp, err := t.RoundTrip(r)
	if err != nil {
		return none, err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(io.LimitReader(resp.Body, maxRevokedList))
	switch {
	case err != nil:
		return none, err
	case resp.StatusCode != http.StatusOK:
		return none, fmt.Errorf("issuer %s: %s", issuer, resp.Status)
	}
	return revocation.Parse(text)
}

// CheckIssuer returns an error if the issuer does not respond to the node with the given keys.
func CheckIssuer(ctx context.Context, issuer, keys string) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	_, err := fetchRevoked(ctx, issuer, keys)
	return err
}

// IsRevoked reports whether the certificate in the directory keys is on the list there.
func IsRevoked(keys string) bool {
	cert, err := tls.LoadX509KeyPair(filepath.Join(keys, peer.HostFile), filepath.Join(keys, peer.KeyFile))
	list, _ := revocation.Read(keys) // peer.LoadIdentity reports a damaged one
	return err == nil && list.Has(cert.Leaf)
}
