package snapshottertest

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"sync"

	namespacesapi "github.com/containerd/containerd/api/services/namespaces/v1"
	"google.golang.org/grpc"
)

// listing makes this process look like a containerd without images while it has connections from Dial. An agent asks its caller
// for images, and finds it by its sockets, so all connections share one pair of those.
var listing struct {
	sync.Mutex
	users int
	stop  func() error
}

type noNamespaces struct {
	namespacesapi.UnimplementedNamespacesServer
}

func (noNamespaces) List(context.Context, *namespacesapi.ListNamespacesRequest) (*namespacesapi.ListNamespacesResponse, error) {
	return new(namespacesapi.ListNamespacesResponse), nil
}

func holdListing() (release func() error, err error) {
	listing.Lock()
	defer listing.Unlock()
	if listing.users == 0 {
		listing.stop, err = serveListing()
	}
	if err != nil {
		return nil, err
	}
	listing.users++
	return sync.OnceValue(func() error {
		listing.Lock()
		defer listing.Unlock()
		listing.users--
		if listing.users > 0 {
			return nil
		}
		return listing.stop()
	}), nil
}

func serveListing() (stop func() error, _ error) {
	dir, err := os.MkdirTemp("", "containerd")
	if err != nil {
		return nil, err
	}
	server := grpc.NewServer()
	namespacesapi.RegisterNamespacesServer(server, noNamespaces{})
	stop = func() error {
		server.Stop()
		return os.RemoveAll(dir)
	}
	for _, name := range []string{"sock", "sock.ttrpc"} {
		l, err := net.Listen("unix", filepath.Join(dir, name))
		if err != nil {
			return nil, errors.Join(err, stop())
		}
		go func() { _ = server.Serve(l) }() // it ends with stop
	}
	return stop, nil
}
