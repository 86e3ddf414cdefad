package issuer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/kubernetes/api"
	"github.com/muster-hpc/muster/peer"
)

var caFiles = []string{peer.CAFile, peer.CAKeyFile, peer.GossipFile}

// loadCA copies the CA from its Secret to i.Dir and returns its certificate. The chart creates that Secret empty, so
// that no manifest holds a key and no upgrade replaces one.
func (i *Issuer) loadCA(ctx context.Context) (certificate string, err error) {
	path := i.API.Path("secrets/" + caSecret)
	var secret api.Secret
	if err := i.API.Get(ctx, path, &secret); err != nil {
		return "", err
	}
	if len(secret.Data) == 0 {
		if secret.Data, err = newCA(i.Dir); err != nil {
			return "", err
		}
		err = i.API.Patch(ctx, path, secret.Metadata, "data", secret.Data)
		if errors.Is(err, api.ErrConflict) { // another issuer may have been first
			return i.loadCA(ctx)
		} else if err != nil {
			return "", err
		}
		slog.Info("created the cluster's CA", "secret", caSecret)
	}
	for _, name := range caFiles {
		if err := os.WriteFile(filepath.Join(i.Dir, name), secret.Data[name], 0o600); err != nil {
			return "", err
		}
	}
	_, err = peer.LoadGossipKeys(filepath.Join(i.Dir, peer.GossipFile))
	if err == nil {
		_, err = peer.Issue(i.Dir, "test", nil, time.Minute)
	}
	if err != nil {
		return "", fmt.Errorf("the Secret %s must be empty or hold valid %v: %w", caSecret, caFiles, err)
	}
	return string(secret.Data[peer.CAFile]), nil
}

// newCA returns the files of a new CA, which it creates in a temporary directory under parent.
func newCA(parent string) (map[string][]byte, error) {
	dir, err := os.MkdirTemp(parent, "new")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	if err := peer.Init(dir); err != nil {
		return nil, err
	}
	files := map[string][]byte{}
	for _, name := range caFiles {
		if files[name], err = os.ReadFile(filepath.Join(dir, name)); err != nil {
			return nil, err
		}
	}
	return files, nil
}
