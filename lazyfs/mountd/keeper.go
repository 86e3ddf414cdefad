package mountd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/muster-hpc/muster/lazyfs"
)

// A Keeper supervises mounts. It holds their descriptors, and if all processes of a mount die at once, it starts a
// parent, which starts a server. It belongs in a daemon such as the agent.
//
// It starts the executable that the mount was running when Keep was called, which may be a different version from its
// own.
//
// Keep contacts a mount only once. The Keeper then sleeps until all the mount's processes have exited; they keep no
// state about it. A Keeper can be restarted at any time, if the new one calls Keep for everything that Mounts lists.
// With systemd's descriptor store (fdstore.go), a mount whose processes die while no Keeper runs waits until the next
// one calls Resume.
type Keeper struct {
	log      *slog.Logger
	mountLog *os.File // output of the restarted processes
	ctx      context.Context
	cancel   context.CancelFunc // called by Close

	mu   sync.Mutex
	kept map[uint32]*fdSet // by device minor
	done bool
	wg   sync.WaitGroup
}

// NewKeeper returns a Keeper. The processes that it starts write their errors to mountLog. Either argument may be nil
// to discard the output.
func NewKeeper(log *slog.Logger, mountLog *os.File) *Keeper {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	k := &Keeper{log: log, mountLog: mountLog, kept: map[uint32]*fdSet{}}
	k.ctx, k.cancel = context.WithCancel(context.Background())
	return k
}

// Keep supervises the mount on dir until it is unmounted. It is idempotent.
func (k *Keeper) Keep(ctx context.Context, dir string) error {
	dir, err := resolve(dir)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, keepWait)
	defer cancel()
	m, files, err := request(ctx, dir, message{Kind: kindKeep})
	if err != nil {
		return err
	}
	fds, err := unpack(m, files)
	if err != nil {
		return err
	}
	st, err := fds.readState()
	if err == nil && fds.exe == nil {
		err = errors.New("the mount did not send its executable")
	}
	if err != nil {
		fds.Close()
		return err
	}
	return k.supervise(fds, st)
}

// supervise starts watching a mount. It takes ownership of fds.
func (k *Keeper) supervise(fds *fdSet, st mountState) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.done || k.kept[st.Conn.Minor] != nil {
		fds.Close()
		if k.done {
			return errors.New("the mount supervisor is closed")
		}
		return nil
	}
	k.kept[st.Conn.Minor] = fds
	k.wg.Go(func() {
		fds.store(st.Conn.Minor)
		k.watch(fds, st)
	})
	return nil
}

// Close stops supervising. The mounts keep running.
func (k *Keeper) Close() {
	k.cancel()
	k.mu.Lock()
	k.done = true
	for _, fds := range k.kept {
		_ = fds.livenessR.Close()
	}
	k.mu.Unlock()
	k.wg.Wait()
}

func (k *Keeper) closing() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.done
}

// watch restarts the mount's processes whenever they have all exited while it is still mounted.
func (k *Keeper) watch(fds *fdSet, st mountState) {
	defer func() {
		k.mu.Lock()
		delete(k.kept, st.Conn.Minor)
		k.mu.Unlock()
		fds.Close()
	}()
	for {
		_, err := fds.livenessR.Read(make([]byte, 1)) // nothing is ever written, so this blocks until EOF
		if errors.Is(err, os.ErrClosed) || k.closing() {
			return
		}
		if !fds.mounted(st) {
			unstore(st.Conn.Minor) // it was unmounted normally
			return
		}
		if err := k.revive(fds, st); err != nil {
			if done := k.closing(); done {
				return
			}
			k.log.Error("aborting a mount whose processes died", "dir", st.Start.Dir, "error", err)
			_ = lazyfs.Abort(st.Start.Dir)
			_ = fds.unmount(st)
			removeCgroup(st.Group.Dir)
			unstore(st.Conn.Minor)
			return
		}
	}
}

// revive starts a parent for the mount. It retries until the crash loop limit is reached.
func (k *Keeper) revive(fds *fdSet, st mountState) error {
	exe, err := pathOf(fds.exe)
	if err != nil {
		return err
	}
	for {
		wait, err := fds.recordDeath(roleServer)
		if err != nil {
			return err
		}
		time.Sleep(wait)
		k.log.Warn("all processes of a mount died; restarting them", "dir", st.Start.Dir)
		k.mu.Lock()
		if k.done {
			k.mu.Unlock()
			return errors.New("the mount supervisor is shutting down")
		}
		err = fds.newLivenessPipe()
		k.mu.Unlock()
		if err != nil {
			return err
		}
		conn, err := replaceParent(exe, st.Start.Dir, k.mountLog, fds, message{Kind: kindAdopt}, adoptWait)
		_ = fds.livenessW.Close() // only the mount's processes may hold the write end
		fds.livenessW = nil
		if err == nil {
			return conn.Close()
		}
		k.log.Error("revive a mount", "dir", st.Start.Dir, "error", fmt.Errorf("start a parent: %w", err))
	}
}
