package enroll

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net/http"

	"github.com/muster-hpc/muster/peer"
)

// issuerName is the name in the certificate of a peer.Issuer. No node can get it.
const issuerName = "muster-issuer"

// BearerHandler serves tokens of the CA in caDir, for peer.Issuer.Tokens. authenticate returns the node that a bearer
// token belongs to, or an error that wraps peer.ErrDenied.
func BearerHandler(
	caDir string, log *slog.Logger, authenticate func(ctx context.Context, bearer string) (node string, err error),
) http.Handler {
	return handler(log, func(ctx context.Context, bearer []byte) ([]byte, error) {
		node, err := authenticate(ctx, string(bearer))
		if err != nil {
			return nil, err
		}
		token, err := peer.NewToken(caDir, node, tokenLifetime)
		return []byte(token), err
	})
}

// JoinWithBearer enrolls this node. It sends the bearer token only to an issuer of ca, which is in PEM.
func JoinWithBearer(ctx context.Context, issuer, name string, ca, bearer []byte) (*peer.Issued, error) {
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(ca) {
		return nil, errors.New("the cluster's CA certificate is not valid PEM")
	}
	token, err := post(ctx, Addr(issuer), bearer, &tls.Config{RootCAs: roots, ServerName: issuerName})
	if err != nil {
		return nil, err
	}
	return peer.Join(ctx, Addr(issuer), name, string(token))
}
