package enroll

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/peer"
)

const renewRetry = 5 * time.Minute

// KeepRenewed renews the certificate of id, which is in the directory keys, until ctx ends. It calls reload after each
// renewal, which must reload id. The issuer does not renew an expired certificate, so the node then enrolls again with
// the scheduler's credentials.
func KeepRenewed(ctx context.Context, issuer, keys string, id *peer.Identity, realm func(context.Context) Realm, reload func() error) {
	for {
		wait := min(time.Until(id.RenewAt()), time.Hour) // an administrator may replace the certificate meanwhile
		if wait <= 0 {
			err := renew(ctx, issuer, keys, id, realm)
			if err == nil {
				err = reload()
			}
			if err == nil {
				slog.Info("renewed this node's certificate", "until", id.Expires())
				continue
			}
			slog.Error("cannot renew this node's certificate", "until", id.Expires(), "cause", err)
			wait = renewRetry
		}
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return
		}
	}
}

func renew(ctx context.Context, issuer, keys string, id *peer.Identity, realm func(context.Context) Realm) (err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	var issued *peer.Issued
	if time.Now().Before(id.Expires()) {
		issued, err = peer.Renew(ctx, Addr(issuer), keys)
	} else {
		issued, err = realm(ctx).rejoin(ctx, issuer, keys, id.Name())
	}
	if err != nil {
		return err
	}
	return issued.Write(keys)
}

// rejoin enrolls with a CA that the node already trusts. A site that enrolls by other means does not let the holders of
// its MUNGE key replace that.
func (m Realm) rejoin(ctx context.Context, issuer, keys, name string) (*peer.Issued, error) {
	trusted, err := os.ReadFile(filepath.Join(keys, peer.CAFile))
	if err != nil {
		return nil, err
	}
	issued, err := m.Join(ctx, issuer, name)
	if err != nil {
		return nil, fmt.Errorf("it has expired, and enrolling again failed: %w", err)
	}
	if !bytes.Contains(trusted, issued.CA) || len(issued.CA) == 0 {
		return nil, fmt.Errorf("%w: %s has another CA; if that is intended, run 'muster agent join'", peer.ErrDenied, issuer)
	}
	return issued, nil
}
