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

// Systemd's store of descriptors (FileDescriptorStoreMax= of a unit): what a service puts there systemd holds, and gives to the
// service's next process. So the descriptors of a mount outlive all of its processes and the keeper together, and readers wait
// for the next keeper instead of getting errors.
//
// Each descriptor has a name, "muster-MINOR-PART", MINOR being that of the mount's device. Systemd lets go of the device by itself
// when the mount ends. The pipe by which keepers see that processes die is not there: systemd would take its end for the end of its use.

// Notify tells systemd something about the service that this process is (sd_notify(3)), with descriptors. It does nothing for
// other processes.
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

// stored is what of k systemd gets, by name.
func (k *kit) stored() map[string]**os.File {
	parts := k.parts()
	delete(parts, "alive")
	delete(parts, "life")
	return parts
}

// store puts k into the store. What an earlier keeper put there is the same and stays, so that at no moment it is missing; only the program
// was opened anew, and can be done without. Without a store systemd refuses, silently.
func (k *kit) store(minor uint32) {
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

// unstore takes out what store put there.
func unstore(minor uint32) {
	for part := range (&kit{}).stored() {
		_ = Notify(fmt.Sprintf("FDSTOREREMOVE=1\nFDNAME=muster-%d-%s", minor, part))
	}
}

// inheritedKits are the mounts in what systemd gave this process from the store, by minor (sd_listen_fds_with_names(3)). The
// descriptors are taken once, and are not for children.
func inheritedKits() map[uint32]*kit {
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
	all := map[uint32]*kit{}
	for i := range min(n, len(names)) {
		const first = 3 // SD_LISTEN_FDS_START
		unix.CloseOnExec(first + i)
		var minor uint32
		var part string
		if _, err := fmt.Sscanf(strings.ReplaceAll(names[i], "-", " "), "muster %d %s", &minor, &part); err != nil {
			continue // somebody else's
		}
		f := os.NewFile(uintptr(first+i), part)
		if all[minor] == nil {
			all[minor] = &kit{}
		}
		if to := all[minor].stored()[part]; to != nil && *to == nil {
			*to = f
		} else {
			_ = f.Close()
		}
	}
	return all
}

// Resume goes on with the mounts whose descriptors systemd has kept since the last keeper: those that nobody serves any more are
// served again. It is called once, before Keep.
func (k *Keeper) Resume() {
	for minor, got := range inheritedKits() {
		if err := k.resume(got); err != nil {
			got.Close()
			unstore(minor)
			if !errors.Is(err, fs.ErrNotExist) {
				k.log.Warn("cannot recover a mount from systemd's file descriptor store", "cause", err)
			}
		}
	}
}

func (k *Keeper) resume(got *kit) error {
	if got.dev == nil || got.slots == nil || got.state == nil {
		return fs.ErrNotExist // systemd has let go of the device because the mount had ended
	}
	st, err := got.standing()
	if err != nil {
		return err
	}
	if !got.mounted(st) {
		return fs.ErrNotExist
	}
	if got.exe == nil {
		if got.exe, err = program(); err != nil {
			return err
		}
	}
	k.wg.Go(func() {
		// Two servers would take each other's requests: as long as a process of the mount lives it is asked, however long it takes to answer.
		for served(st.Start.Dir) {
			if k.Keep(k.ctx, st.Start.Dir) == nil {
				got.Close() // it has its own
				return
			}
			select {
			case <-k.ctx.Done():
				got.Close()
				return
			case <-time.After(time.Second):
			}
		}
		// Nobody has the other end of this pipe, so it is as if they died now.
		if err := got.renew(); err != nil {
			k.log.Error("cannot recover a mount from systemd's file descriptor store", "dir", st.Start.Dir, "cause", err)
			got.Close()
			return
		}
		_ = got.life.Close()
		got.life = nil
		_ = k.take(got, st) // else the keeper is closed, and systemd still has it
	})
	return nil
}

// served says whether a process of a mount on dir lives.
func served(dir string) (is bool) {
	eachProcess(func(_ int, _, d string) { is = is || d == dir })
	return is
}
