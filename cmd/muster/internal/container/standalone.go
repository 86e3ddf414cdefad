package container

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// serverPrefix begins the os.Args[0] of a standalone container's image server. The launcher's PID follows.
const serverPrefix = "muster-server-"

// ErrReported means that the image server has failed, and has printed the cause.
var ErrReported = errors.New("the image server has failed")

// IsServer reports whether this process is the image server of a standalone container.
func IsServer() bool { return strings.HasPrefix(os.Args[0], serverPrefix) }

// createStandalone creates the namespaces while the server opens the image.
func (p *plan) createStandalone(ctx context.Context) (container, error) {
	server, err := runtime.StartServer(append([]string{fmt.Sprint(serverPrefix, launch.LauncherPID())}, os.Args[1:]...))
	if err != nil {
		return container{}, err
	}
	session, err := runtime.Start(ctx, p.options)
	if err != nil {
		_ = server.Close()
		return container{}, p.named(err)
	}
	var info mountInfo
	encoded, err := server.Serve(ctx, session)
	if err = cmp.Or(err, json.Unmarshal(encoded, &info)); err != nil {
		_ = session.Close()
		return container{}, p.named(cmp.Or(closeServer(server), err))
	}
	return container{session, info.Config, func() (final mountInfo, _ error) {
		closeErr := session.Close()
		encoded, err := server.Release(session)
		err = cmp.Or(closeServer(server), closeErr, err, json.Unmarshal(encoded, &final))
		return final, err
	}}, nil
}

// closeServer returns ErrReported or nil. If the server was killed, the request that it did not answer has the error.
func closeServer(server *runtime.Server) error {
	if exit, ok := errors.AsType[*exec.ExitError](server.Close()); ok && exit.Exited() {
		return ErrReported
	}
	return nil
}

// serveStandalone runs the server that createStandalone starts.
func serveStandalone(r Request) error {
	surviveJobSignals()
	launcher, _ := strconv.Atoi(strings.TrimPrefix(os.Args[0], serverPrefix))
	launch.SetLauncherPID(launcher)
	front, ctx, err := runtime.AcceptFront()
	if err != nil {
		return err
	}
	m, err := mountFor(ctx, r, front)
	if err != nil && ctx.Err() != nil { // it reports why
		return nil
	}
	if err != nil {
		return err
	}
	if inUse := front.Serve(func() []byte { return serverInfo{mountInfo: m.info()}.encode() }); inUse {
		<-m.served
	}
	_, err = m.close()
	return r.named(err)
}

// mountFor opens the image and serves it on the front's mount.
func mountFor(ctx context.Context, r Request, front *runtime.Front) (*mount, error) {
	image, err := r.Open(ctx)
	if err != nil {
		return nil, err
	}
	m := &mount{image: image}
	device, err := front.Device(ctx)
	if err == nil {
		err = m.configure(r)
	}
	if err != nil {
		_ = image.Close()
		return nil, r.named(err)
	}
	m.serve(device)
	return m, nil
}
