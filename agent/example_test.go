package agent_test

import (
	"context"
	"fmt"
	"log"
	"net/http/httptest"
	"os"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// This runs an agent on an in-memory network, and has it stage an image as a scheduler's prolog would. A real node uses
// peer.NewTCP.
func Example() {
	dir, err := os.MkdirTemp("", "example")
	check(err)
	defer os.RemoveAll(dir)
	ctx, stop := context.WithCancel(context.Background())
	defer stop()

	// A registry on loopback has the image.
	handler, err := registry.NewHandler(dir+"/registry", registry.Options{})
	check(err)
	server := httptest.NewServer(handler)
	defer server.Close()
	image := server.Listener.Addr().String() + "/app:1"
	check(images.WriteLayout(dir+"/layout", images.Layer(images.File("etc/motd", "welcome\n"))))
	_, err = registry.Push(ctx, image, dir+"/layout", "")
	check(err)

	cache, err := store.Open(dir+"/cache", store.Options{Quota: 64 << 20})
	check(err)
	defer cache.Close()
	registries, err := origin.New(origin.Options{})
	check(err)
	defer registries.Close()
	node, err := agent.New(agent.Options{
		Name: "node1", Store: cache, Network: peer.NewMemory().Host("node1"), Listen: []string{"node1:7464"}, Socket: dir + "/agent.sock",
		Repository: func(name string, _ map[string]string) (origin.Repository, error) {
			ref, err := origin.ParseReference(name)
			if err != nil {
				return nil, err
			}
			return registries.Repository(ref)
		},
	})
	check(err)
	ready, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		check(node.Run(ctx, func() { close(ready) }))
		close(stopped)
	}()
	<-ready

	client, err := control.Dial(dir + "/agent.sock")
	check(err)
	report, err := client.Stage(ctx, control.StageRequest{
		Job: "4711", Image: image, Hosts: []string{"node1=node1:7464"}, Ready: control.Complete, NoMount: true, UID: -1, GID: -1,
	}, nil)
	check(err)
	for _, h := range report.Hosts {
		fmt.Println(h.Host, h.Phase)
	}
	check(client.Close())
	stop()
	<-stopped
	// Output: node1 done
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
