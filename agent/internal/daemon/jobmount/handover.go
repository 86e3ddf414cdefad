package jobmount

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/internal/statefile"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// sharedMemory holds the handover directory of an agent whose socket is on a disk.
const sharedMemory = "/dev/shm"

// A handover keeps the credentials of mounted jobs for the next agent, whose reads would otherwise fail after an upgrade
// or a crash. They never reach a disk: each job's are in a file on a tmpfs, readable only by the agent's user.
type handover struct {
	socket string // identifies the agent

	mu sync.Mutex
}

type secretRecord struct {
	statefile.Header
	Secret map[string]string `json:"secret"`
}

func (h *handover) besideSocket() string { return filepath.Join(filepath.Dir(h.socket), "credentials") }

// sharedPrefix is followed by a random suffix, so that no other user can take the name first.
func (h *handover) sharedPrefix() string { return "muster-credentials-" + h.prefix() }

// prefix begins the names of this agent's files, since agents may share a directory. Earlier versions wrote none.
func (h *handover) prefix() string { return store.Key(h.socket)[:16] + "-" }

// dirs lists the handover directories that exist and are safe to use.
func (h *handover) dirs() (dirs []string) {
	if h.socket == "" {
		return nil
	}
	shared, _ := filepath.Glob(filepath.Join(sharedMemory, h.sharedPrefix()+"*"))
	for _, dir := range append([]string{h.besideSocket()}, shared...) {
		var st unix.Stat_t
		if unix.Lstat(dir, &st) == nil && st.Mode&unix.S_IFMT == unix.S_IFDIR && int(st.Uid) == os.Geteuid() && inMemory(dir) {
			dirs = append(dirs, dir)
		}
	}
	return dirs
}

func inMemory(dir string) bool {
	var fs unix.Statfs_t
	return unix.Statfs(dir, &fs) == nil && hostpath.KindOfStatfs(fs) == hostpath.Memory
}

// makeDir returns the directory to write to.
func (h *handover) makeDir() (string, error) {
	if inMemory(filepath.Dir(h.socket)) {
		_ = os.Mkdir(h.besideSocket(), 0o700) // dirs checks the result
	}
	if dirs := h.dirs(); len(dirs) > 0 {
		return dirs[0], os.Chmod(dirs[0], 0o700)
	}
	if !inMemory(sharedMemory) {
		return "", errors.New("neither the directory of agent.socket nor " + sharedMemory + " is a tmpfs")
	}
	return os.MkdirTemp(sharedMemory, h.sharedPrefix())
}

// save stores a job's current credentials, unless the job's context has ended: its file may have been removed already.
func (h *handover) save(ctx context.Context, id string, current func() map[string]string) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	secret := current()
	if h.socket == "" || len(secret) == 0 || ctx.Err() != nil {
		return nil
	}
	dir, err := h.makeDir()
	if err != nil {
		return err
	}
	r := secretRecord{statefile.Header{Version: statefile.Version}, secret}
	return statefile.Write(filepath.Join(dir, h.prefix()+recordName(id)), r)
}

// load returns a job's saved credentials, or nil.
func (h *handover) load(id string) map[string]string {
	for _, dir := range h.dirs() {
		for _, prefix := range []string{h.prefix(), ""} {
			var r secretRecord
			if statefile.Read(filepath.Join(dir, prefix+recordName(id)), &r) == nil {
				return r.Secret
			}
		}
	}
	return nil
}

func (h *handover) remove(id string) {
	h.removeIf(func(name string) bool { return name == recordName(id) })
}

// sweep removes the credentials of jobs that have no record in any of the directories.
func (h *handover) sweep(records []string) {
	h.removeIf(func(name string) bool {
		return !slices.ContainsFunc(records, func(dir string) bool {
			_, err := os.Stat(filepath.Join(dir, name))
			return !errors.Is(err, os.ErrNotExist)
		})
	})
}

// removeIf removes the files of this agent whose record name matches.
func (h *handover) removeIf(match func(name string) bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, dir := range h.dirs() {
		entries, _ := os.ReadDir(dir)
		for _, e := range entries {
			if name := strings.TrimPrefix(e.Name(), h.prefix()); recordFile.MatchString(name) && match(name) {
				_ = os.Remove(filepath.Join(dir, e.Name()))
			}
		}
		if dir != h.besideSocket() {
			_ = os.Remove(dir) // succeeds if it is empty
		}
	}
}
