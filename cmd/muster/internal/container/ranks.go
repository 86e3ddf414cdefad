package container

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/internal/hostpath"
)

func (p *plan) createRank(ctx context.Context) (container, error) {
	ref, err := origin.ParseReference(origin.PreferFile(p.Image, "")) // makes a path absolute
	if err != nil {
		return container{}, err
	}
	lease, info, err := attach(ctx, p.rankRequest(ref), os.Args[1:])
	if err != nil {
		return container{}, err
	}
	session, err := lease.Start(ctx, p.options)
	if err != nil {
		_, _ = lease.Release()
		return container{}, p.named(err)
	}
	return container{session, info.Config, func() (final mountInfo, _ error) {
		closeErr := session.Close()
		encoded, err := lease.Release()
		err = cmp.Or(closeErr, err, json.Unmarshal(encoded, &final))
		return final, err
	}}, nil
}

// rankRequest describes the mount that a rank needs. The description omits the command, so that ranks that run different commands in the
// same image share one mount.
func (p *plan) rankRequest(ref origin.Reference) string {
	path := ref.File
	if ref.Layout != "" {
		path = ref.Layout + "/index.json"
	}
	// Ignore the error. Either the image is in a registry and has no file, or the file is missing and the server will report that.
	version, _ := hostpath.VersionOf(path)
	return fmt.Sprintln("ranks", ref, version.OnThisNode(), p.OpenSettings, p.SELinux)
}

// serveRanks runs the server that createRank attaches to. If the image is a directory, the server accepts new ranks only until the mount is
// older than hostpath.ListingTTL, because the mount does not show later changes to the directory.
func serveRanks(r Request, launcher int) error {
	var listedAt atomic.Pointer[time.Time] // the time of the mount if the image is a directory; otherwise nil
	isRecent := func(int) bool {
		at := listedAt.Load()
		return at == nil || time.Since(*at) <= hostpath.ListingTTL
	}
	return r.named(serve(isRecent, func(ctx context.Context) (offer, error) {
		m, err := openMount(ctx, r, func(ctx context.Context) (*runtime.Session, error) {
			options := runtime.Options{Context: r.SELinux}
			return runtime.StartShared(ctx, options, launch.Environment(os.Environ()).Instance(launcher))
		})
		if err != nil {
			return offer{}, err
		}
		if m.image.Resolved.IsDirectory() {
			listedAt.Store(new(time.Now()))
		}
		return offer{session: m.session, mounts: []*mount{m}}, nil
	}))
}
