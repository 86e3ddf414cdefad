package node

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"time"
)

// secretPoll is the interval between reads of a mounted Secret. It is well below the minute that kubelet takes to update the Secret.
const secretPoll = 10 * time.Second

// keepCredentials keeps the agent's copy of IndexAuthFile current until ctx ends. Without that file, it removes the copy.
func (p *Pod) keepCredentials(ctx context.Context) {
	for ; ctx.Err() == nil; sleep(ctx, secretPoll) {
		text, err := os.ReadFile(p.IndexAuthFile)
		if err == nil || errors.Is(err, fs.ErrNotExist) {
			err = p.Host.SetCredentials(text)
		}
		if err != nil {
			slog.Error("cannot give the agent its credentials for index.location", "cause", err)
		}
	}
}
