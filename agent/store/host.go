package store

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/internal/hostpath"
)

// A hostID identifies the running kernel and the node of a process.
//
// The processes of a store share the memory and locks of one kernel, which is exactly what the boot ID identifies. It
// is the same in all containers of a node, whatever their machine-id files contain, and differs between nodes cloned
// from one image. Because it changes at each boot, the machine ID and node name determine whether a claim with another
// boot ID was made by this node.
type hostID struct {
	Boot    string `json:"boot"`
	Machine string `json:"machine"`
	Node    string `json:"node"`
}

func thisHost() (hostID, error) {
	boot, err := hostpath.BootID()
	if err != nil {
		return hostID{}, err
	}
	id := hostID{Boot: boot}
	for _, name := range []string{"/etc/machine-id", "/var/lib/dbus/machine-id"} {
		if b, err := os.ReadFile(name); err == nil {
			id.Machine = strings.TrimSpace(string(b))
			break
		}
	}
	id.Node, err = os.Hostname()
	return id, err
}

// isOtherNode reports whether a claim exists, and was not made by the node self.
func (was hostID) isOtherNode(self hostID) bool {
	hasRebooted := was.Machine == self.Machine && was.Node == self.Node
	return was.Boot != "" && was.Boot != self.Boot && !hasRebooted
}

// checkUnclaimed returns ErrHost if another node has the store in dir open, as in a shared home directory that looks local.
func checkUnclaimed(dir string) error {
	f, err := os.Open(filepath.Join(dir, "host"))
	if err != nil {
		return nil // there is no store yet, or Open reports the error
	}
	defer f.Close()
	var was hostID
	_ = json.NewDecoder(f).Decode(&was) // see claim
	self, err := thisHost()
	if err == nil && was.isOtherNode(self) && tryFlock(f, unix.LOCK_EX) != nil {
		return fmt.Errorf("%s: %w", dir, ErrHost)
	}
	return nil
}

// claim records this node as the store's owner, or returns ErrHost if another node owns it. Every open store holds a
// shared flock on the host file. An existing claim is handled as follows:
//
//   - With the same boot ID, it comes from this kernel and is accepted.
//   - With another boot ID but the same machine ID and node name, this node has rebooted, and the claim is updated.
//   - Another node's claim on a local file system means that the disk was moved or the node reinstalled (diskless nodes
//     get a new machine ID at each boot). This node takes over once the flock confirms that the store is unused.
//   - Another node's claim on a file system that may be shared (AllowNetwork) is an error, because flocks are unreliable there.
func (s *Store) claim() error {
	self := s.self
	// Only one process at a time may read and update the claim.
	if err := s.lock.lock(); err != nil {
		return err
	}
	defer s.lock.unlock()
	name := s.path("host")
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW, 0o600)
	if err != nil {
		return err
	}
	var was hostID
	b, err := os.ReadFile(name)
	if err == nil && len(b) > 0 {
		// A claim that cannot be parsed, as after a power loss, counts as no claim.
		json.Unmarshal(b, &was)
	}
	switch {
	case was == self:
	case !was.isOtherNode(self):
		err = writeClaim(f, self)
	case s.fs.Network || tryFlock(f, unix.LOCK_EX) != nil:
		err = fmt.Errorf("%w: %s (machine %s) has claimed it and this is %s (machine %s): use a separate directory on each node; if %s no longer exists, remove %s",
			ErrHost, was.Node, was.Machine, self.Node, self.Machine, was.Node, name)
	default:
		err = writeClaim(f, self)
	}
	if err == nil {
		err = ifSupported(waitFlock(f, unix.LOCK_SH)) // checkUnclaimed may hold the lock for an instant
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		f.Close()
		return err
	}
	if s.host != nil {
		s.host.Close()
	}
	s.host = f
	return nil
}

func writeClaim(f *os.File, id hostID) error {
	b, err := json.Marshal(id)
	if err != nil {
		return err
	}
	if err := f.Truncate(0); err != nil {
		return err
	}
	_, err = f.WriteAt(append(b, '\n'), 0)
	return err
}
