package enroll

import (
	"context"
	"log/slog"
	"time"

	"github.com/muster-hpc/muster/peer"
)

const renewRetry = 5 * time.Minute

// KeepRenewed renews the certificate of id, which is in the directory keys, until ctx ends. It calls reload after each
// renewal, which must reload id.
func KeepRenewed(ctx context.Context, issuer, keys string, id *peer.Identity, reload func() error) {
	for {
		wait := min(time.Until(id.RenewAt()), time.Hour) // an administrator may replace the certificate meanwhile
		if wait <= 0 {
			err := renew(ctx, issuer, keys)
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

func renew(ctx context.Context, issuer, keys string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	issued, err := peer.Renew(ctx, Addr(issuer), keys)
	if err != nil {
		return err
	}
	return issued.Write(keys)
}
