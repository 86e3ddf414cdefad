package container

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/signal"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
)

// AttachView returns a view of an image, for another container program. The tasks of one launch on this node share it if
// their args are equal. The first one starts this program with args, which must lead to ServeView.
func AttachView(ctx context.Context, args []string) (view runtime.View, _ *runtime.Lease, _ error) {
	lease, err := attachView(ctx, args, &view)
	return view, lease, err
}

// attachView decodes what the server shares into info.
func attachView(ctx context.Context, args []string, info any) (*runtime.Lease, error) {
	env := launch.Environment(os.Environ())
	// Only the tasks of one launch are certain to want the same image for a tag, and to end with the same job.
	owner := os.Getpid()
	if env.IsTask() {
		owner = launch.LauncherPID()
	}
	mounts, _ := os.Readlink("/proc/self/ns/mnt")
	name := fmt.Sprintln(env.Instance(owner), mounts, args, env.Matching("MUSTER_*"))
	lease, err := runtime.Attach(ctx, name, append([]string{launch.ServerName(owner)}, args...))
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(lease.Info, info); err != nil {
		_, _ = lease.Release()
		return nil, err
	}
	return lease, nil
}

// acceptViewers is the beginning of a server that attachView has started. The context ends when its clients have left.
func acceptViewers(admit func(pid int) bool) (*runtime.Ranks, context.Context, error) {
	signal.Notify(make(chan os.Signal, 1), unix.SIGQUIT, unix.SIGPIPE)
	if launcher, ok := launch.ServerOf(os.Args[0]); ok && launch.Environment(os.Environ()).IsTask() {
		useCPUsOf(launcher)
	}
	return runtime.AcceptRanksWhile(admit)
}

// ServeView is the image server of AttachView. It mounts the image as a directory called name, and returns when no
// process uses that any more, which for an instance is long after the command that started it.
func ServeView(r Request, name string) error {
	clients, ctx, err := acceptViewers(func(int) bool { return true })
	if err != nil {
		return err
	}
	var view runtime.View
	m, err := openMount(ctx, r, func(ctx context.Context) (s *runtime.Session, err error) {
		s, view, err = runtime.StartView(ctx, runtime.Options{Name: r.Image}, name)
		return s, err
	})
	if err != nil {
		clients.Fail(err)
		return nil
	}
	info, _ := json.Marshal(view) // a string and a number
	clients.Share(info)
	_ = m.session.Close()
	<-m.served
	_, err = m.close()
	return r.named(err)
}
