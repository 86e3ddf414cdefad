package mountd

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/lazyfs"
)

// An fdSet holds the descriptors that make up a mount. The parent, the server and optionally a Keeper each have a copy,
// so any survivor can restart the others.
type fdSet struct {
	dev   *os.File // /dev/fuse
	slots *os.File // shared memory: the request slots, then the crash log, then the open modes
	state *os.File // a sealed memfd with the mountState
	table *os.File // nil when there is none

	// The liveness pipe is never written to. The mount's processes hold both ends and a Keeper only the read end, so the
	// Keeper sees EOF when they have all exited.
	livenessR, livenessW *os.File

	// exe is the mount's executable at the time of Keep. Only a Keeper holds it, because its own version may differ.
	exe *os.File
}

// A mountState is the data that stays constant for the lifetime of a mount. It may contain credentials (Start.Request),
// so it is kept only in memory.
type mountState struct {
	Version int               `json:"version"` // stateVersion
	Slots   int               `json:"slots"`   // lazyfs.SlotsVersion of the memory for requests
	Start   message           `json:"start"`
	State   []byte            `json:"state"`
	Init    lazyfs.Init       `json:"init"`
	Conn    lazyfs.Connection `json:"conn"`
	Group   cgroup            `json:"group"`
}

const stateVersion = 1

// maxStateSize limits the size of an encoded mountState, in bytes.
const maxStateSize = 256 << 10

// newMemfd creates an anonymous in-memory file that can be sealed.
func newMemfd(name string) (*os.File, error) {
	fd, err := unix.MemfdCreate(name, unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	return os.NewFile(uintptr(fd), name), nil
}

func newSlots() (*os.File, error) {
	f, err := newMemfd("muster-requests")
	if err != nil {
		return nil, err
	}
	if err := f.Truncate(modesOffset + lazyfs.ModesSize); err != nil {
		_ = f.Close()
		return nil, err
	}
	return f, nil
}

// newLivenessPipe gives k a new liveness pipe. It closes any previous one, whose writers have all exited.
func (k *fdSet) newLivenessPipe() error {
	var fd [2]int
	if err := unix.Pipe2(fd[:], unix.O_CLOEXEC|unix.O_NONBLOCK); err != nil {
		return os.NewSyscallError("pipe2", err)
	}
	closeAll(slices.DeleteFunc([]*os.File{k.livenessR, k.livenessW}, func(f *os.File) bool { return f == nil }))
	k.livenessR, k.livenessW = os.NewFile(uintptr(fd[0]), "alive"), os.NewFile(uintptr(fd[1]), "life")
	return nil
}

func (k *fdSet) writeState(s mountState) error {
	b, err := json.Marshal(s)
	if err != nil {
		return err
	}
	f, err := newMemfd("muster-mount")
	if err != nil {
		return err
	}
	if _, err := f.Write(b); err != nil {
		_ = f.Close()
		return err
	}
	if _, err := unix.FcntlInt(f.Fd(), unix.F_ADD_SEALS, unix.F_SEAL_WRITE|unix.F_SEAL_GROW|unix.F_SEAL_SHRINK|unix.F_SEAL_SEAL); err != nil {
		_ = f.Close()
		return os.NewSyscallError("seal", err)
	}
	k.state = f
	return nil
}

// errVersion means that this version cannot read the mount's state or shared memory.
var errVersion = errors.New("the mount was created by another version of muster")

func (k *fdSet) readState() (s mountState, err error) {
	b, err := io.ReadAll(io.NewSectionReader(k.state, 0, maxStateSize))
	if err != nil {
		return s, err
	}
	if err := json.NewDecoder(bytes.NewReader(b)).Decode(&s); err != nil {
		return s, fmt.Errorf("decode mount state: %w", err)
	}
	if s.Version != stateVersion || s.Slots != lazyfs.SlotsVersion {
		return s, fmt.Errorf("%w: %d.%d, this version supports %d.%d", errVersion, s.Version, s.Slots, stateVersion, lazyfs.SlotsVersion)
	}
	return s, nil
}

// mounted reports whether this mount is still on its directory. The device number alone is not enough: a new mount on
// the same directory may reuse it before the old mount's processes have exited.
func (k *fdSet) mounted(s mountState) bool {
	c, err := lazyfs.Mounted(s.Start.Dir)
	if err != nil || c.Minor != s.Conn.Minor {
		return false
	}
	dev := []unix.PollFd{{Fd: int32(k.dev.Fd())}}
	if _, err := unix.Poll(dev, 0); err != nil || dev[0].Revents&unix.POLLERR == 0 {
		return true
	}
	// The connection has ended. If it was aborted and not unmounted, the directory still has this mount, now dead.
	return lazyfs.Dead(s.Start.Dir)
}

// parts returns the descriptors of k by the names used for them in messages.
func (k *fdSet) parts() map[string]**os.File {
	return map[string]**os.File{
		"dev": &k.dev, "slots": &k.slots, "state": &k.state, "table": &k.table, "alive": &k.livenessR, "life": &k.livenessW, "exe": &k.exe,
	}
}

// pack returns the names and descriptors to send. Only a Keeper gets exe, and only the mount's processes get livenessW.
func (k *fdSet) pack(keeper bool) (names []string, files []*os.File) {
	parts := k.parts()
	if keeper {
		delete(parts, "life")
	} else {
		delete(parts, "exe")
	}
	for name, f := range parts {
		if *f != nil {
			names, files = append(names, name), append(files, *f)
		}
	}
	return names, files
}

// unpack is the inverse of pack. It closes descriptors with unknown names.
func unpack(m message, files []*os.File) (*fdSet, error) {
	k := &fdSet{}
	at := k.parts()
	for i, f := range files {
		if i < len(m.Files) && at[m.Files[i]] != nil && *at[m.Files[i]] == nil {
			*at[m.Files[i]] = f
			continue
		}
		_ = f.Close()
	}
	if k.dev == nil || k.slots == nil || k.state == nil || k.livenessR == nil {
		k.Close()
		return nil, fmt.Errorf("%s message without the mount's descriptors", m.Kind)
	}
	return k, nil
}

func (k *fdSet) Close() {
	for _, f := range k.parts() {
		if *f != nil {
			_ = (*f).Close()
		}
	}
}

// openExecutable opens this process's executable, for a later exec. It opens it for reading, because systemd does not
// store it otherwise.
func openExecutable() (*os.File, error) { return os.Open("/proc/self/exe") }

// pathOf returns a path by which a child of this process can execute f.
func pathOf(f *os.File) (path string, err error) {
	c, err := f.SyscallConn()
	if err == nil {
		err = c.Control(func(fd uintptr) { path = fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), fd) })
	}
	return path, err
}

// The crashLog is stored as JSON in the shared memory, after the slots. The process that restarts a dead one updates
// it.
type crashLog struct {
	Answered uint64                 `json:"answered"` // requests answered up to the last server death
	Deaths   map[string][]time.Time `json:"deaths"`   // see recordDeath
}

const (
	crashLogSize = 16 << 10
	modesOffset  = lazyfs.SlotsSize + crashLogSize // of lazyfs.Config.Modes
	largestPage  = 64 << 10                        // of any supported kernel
)

func (k *fdSet) readCrashLog() (b crashLog) {
	buf := make([]byte, crashLogSize)
	n, _ := k.slots.ReadAt(buf, lazyfs.SlotsSize)
	_ = json.Unmarshal(bytes.TrimRight(buf[:n], "\x00"), &b) // a partially written log counts as empty
	if b.Deaths == nil {
		b.Deaths = map[string][]time.Time{}
	}
	return b
}

func (k *fdSet) writeCrashLog(b crashLog) error {
	buf, err := json.Marshal(b)
	if err != nil || len(buf) > crashLogSize {
		return errors.Join(err, fmt.Errorf("crash log of %d bytes", len(buf)))
	}
	_, err = k.slots.WriteAt(append(buf, make([]byte, crashLogSize-len(buf))...), lazyfs.SlotsSize)
	return err
}
