package container

import (
	"context"
	"fmt"
	"slices"

	"github.com/muster-hpc/muster/agent/runtime"
)

// AttachView returns a mount namespace in which an image is mounted, for use by another container runtime.
//
// The first task to call AttachView starts a server by running this program with args followed by details. That command line must lead to
// ServeView. Other tasks of the same launch on this node reuse the server and its namespace if their args match. The details need not
// match.
func AttachView(ctx context.Context, args []string, details ...string) (runtime.View, *runtime.Lease, error) {
	lease, info, err := attach(ctx, fmt.Sprint(args), slices.Concat(args, details))
	return info.View, lease, err
}

// ServeView is the image server of AttachView. It mounts the image as a directory called name, and returns when no
// process uses that any more, which for an instance is long after the command that started it.
func ServeView(r Request, name string) error {
	admitAll := func(int) bool { return true }
	return r.named(serve(admitAll, func(ctx context.Context) (offer, error) {
		var view runtime.View
		m, err := openMount(ctx, r, func(ctx context.Context) (s *runtime.Session, err error) {
			s, view, err = runtime.StartView(ctx, runtime.Options{}, name)
			return s, err
		})
		if err != nil {
			return offer{}, err
		}
		return offer{m.session, []*mount{m}, serverInfo{View: view}}, nil
	}))
}
