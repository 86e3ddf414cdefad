package mountd

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// systemd's file descriptor store (FileDescriptorStoreMax=) holds descriptors for a service and passes them to its next
// process. A mount's descriptors thus survive the death of all its processes and the Keeper, and readers wait for the
// next Keeper instead of getting errors.
//
// Each descriptor is named "muster-MINOR-PART", where MINOR is the mount's minor device number. systemd drops /dev/fuse
// by itself when the mount ends. The liveness pipe is not stored, because systemd would take its hangup to mean that it
// is no longer needed.

// Notify sends a state string and optional descriptors to systemd, like sd_notify(3). It does nothing if NOTIFY_SOCKET
// is not set.
func Notify(state string, files ...*os.File) error {
	socket := os.Getenv("NOTIFY_SOCKET")
	if socket == "" {
		return nil
	}
	oob, err := rights(files)
	if err != nil {
		return err
	}
	s, err := unix.Socket(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err == nil {
		defer unix.Close(s)
		err = unix.Sendmsg(s, []byte(state), oob, &unix.SockaddrUnix{Name: socket}, unix.MSG_NOSIGNAL)
	}
	if err != nil {
		return fmt.Errorf("tell systemd: %w", err)
	}
	return nil
}

// stored returns the descriptors of k that belong in systemd's store, by name.
func (k *fdSet) stored() map[string]**os.File {
	parts := k.parts()
	delete(parts, "alive")
	delete(parts, "life")
	return parts
}

// store adds k to systemd's store. Descriptors from an earlier Keeper are identical and stay in place, so they are
// never missing. Only the executable is replaced: it has been reopened, and recovery works without it. If the unit has
// no store, systemd silently discards them.
func (k *fdSet) store(minor uint32) {
	_ = Notify(fmt.Sprintf("FDSTOREREMOVE=1\nFDNAME=muster-%d-exe", minor))
	for part, f := range k.stored() {
		if *f == nil {
			continue
		}
		poll := "\nFDPOLL=0"
		if part == "dev" {
			poll = ""
		}
		_ = Notify(fmt.Sprintf("FDSTORE=1\nFDNAME=muster-%d-%s%s", minor, part, poll), *f)
	}
}

// unstore removes a mount's descriptors from systemd's store.
func unstore(minor uint32) {
	for part := range (&fdSet{}).stored() {
		_ = Notify(fmt.Sprintf("FDSTOREREMOVE=1\nFDNAME=muster-%d-%s", minor, part))
	}
}

// inheritedFDSets returns the descriptor sets that systemd passed to this process, by minor device number (see
// sd_listen_fds_with_names(3)). Only the first call returns them, and child processes do not inherit them.
func inheritedFDSets() map[uint32]*fdSet {
	defer func() {
		for _, name := range []string{"LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"} {
			_ = os.Unsetenv(name)
		}
	}()
	n, err := strconv.Atoi(os.Getenv("LISTEN_FDS"))
	if err != nil || os.Getenv("LISTEN_PID") != strconv.Itoa(os.Getpid()) {
		return nil
	}
	names := strings.Split(os.Getenv("LISTEN_FDNAMES"), ":")
	all := map[uint32]*fdSet{}
	for i := range min(n, len(names)) {
		const first = 3 // SD_LISTEN_FDS_START
		unix.CloseOnExec(first + i)
		var minor uint32
		var part string
		if _, err := fmt.Sscanf(strings.ReplaceAll(names[i], "-", " "), "muster %d %s", &minor, &part); err != nil {
			continue // not a mount's descriptor
		}
		f := os.NewFile(uintptr(first+i), part)
		if all[minor] == nil {
			all[minor] = &fdSet{}
		}
		if to := all[minor].stored()[part]; to != nil && *to == nil {
			*to = f
		} else {
			_ = f.Close()
		}
	}
	return all
}

// Resume supervises the mounts whose descriptors systemd kept from the previous Keeper, and restarts those whose
// processes have died. Call it once, before Keep.
func (k *Keeper) Resume() {
	for minor, fds := range inheritedFDSets() {
		if err := k.resume(fds); err != nil {
			fds.Close()
			unstore(minor)
			if !errors.Is(err, fs.ErrNotExist) {
				k.log.Warn("cannot recover a mount from systemd's file descriptor store", "cause", err)
			}
		}
	}
}

func (k *Keeper) resume(fds *fdSet) error {
	if fds.dev == nil || fds.slots == nil || fds.state == nil {
		return fs.ErrNotExist // systemd dropped the device because the mount had ended
	}
	st, err := fds.readState()
	if err != nil {
		return err
	}
	if !fds.mounted(st) {
		return fs.ErrNotExist
	}
	if fds.exe == nil {
		if fds.exe, err = openExecutable(); err != nil {
			return err
		}
	}
	k.wg.Go(func() {
		// Two servers would take each other's requests. So while any process of the mount is alive, retry Keep instead of
		// restarting the mount, however long that takes.
		for served(st.Start.Dir) {
			if k.Keep(k.ctx, st.Start.Dir) == nil {
				fds.Close() // Keep has received its own descriptors
				return
			}
			select {
			case <-k.ctx.Done():
				fds.Close()
				return
			case <-time.After(time.Second):
			}
		}
		// A liveness pipe without a writer makes watch act as if the processes had just died.
		if err := fds.newLivenessPipe(); err != nil {
			k.log.Error("cannot recover a mount from systemd's file descriptor store", "dir", st.Start.Dir, "cause", err)
			fds.Close()
			return
		}
		_ = fds.livenessW.Close()
		fds.livenessW = nil
		_ = k.supervise(fds, st) // fails only if the Keeper is closed, and then systemd still has the descriptors
	})
	return nil
}

// served reports whether any process of a mount on dir is running.
func served(dir string) (is bool) {
	eachProcess(func(_ int, _, d string) { is = is || d == dir })
	return is
}
