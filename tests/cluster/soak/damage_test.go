package soak

import (
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// pickCache returns the agent's cache or, less often, a user's.
func pickCache(h *lab.Host, r *rand.Rand) string {
	if r.IntN(4) == 0 {
		return userCache(h, users[r.IntN(len(users))])
	}
	return h.Store()
}

// pickFile chooses a directory of the cache first, so that every kind of file gets its share.
func pickFile(cache string, r *rand.Rand) string {
	byDir := map[string][]string{}
	filepath.WalkDir(cache, func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			byDir[filepath.Dir(path)] = append(byDir[filepath.Dir(path)], path)
		}
		return nil
	})
	dirs := slices.Sorted(maps.Keys(byDir))
	if len(dirs) == 0 {
		return ""
	}
	if blobs := filepath.Join(cache, "blobs"); byDir[blobs] != nil {
		dirs = append(dirs, blobs, blobs)
	}
	files := byDir[dirs[r.IntN(len(dirs))]]
	return files[r.IntN(len(files))]
}

func (in *injector) damageFile(h *lab.Host, r *rand.Rand) string {
	path := pickFile(pickCache(h, r), r)
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return ""
	}
	defer f.Close()
	st, err := f.Stat()
	if err != nil || st.Size() == 0 {
		return ""
	}
	off, how := r.Int64N(st.Size()), []string{"flip", "overwrite", "truncate", "delete"}[r.IntN(4)]
	if how == "delete" {
		os.Remove(path)
		return "delete " + path
	}
	in.exposed.add(h, f) // before and after: a mount may start or crash in between
	defer in.exposed.add(h, f)
	switch how {
	case "flip":
		b := make([]byte, 1)
		f.ReadAt(b, off)
		f.WriteAt([]byte{b[0] ^ 0x40}, off)
	case "overwrite":
		garbage := make([]byte, min(64<<10, st.Size()-off))
		rand.NewChaCha8([32]byte{byte(off)}).Read(garbage)
		f.WriteAt(garbage, off)
	case "truncate":
		f.Truncate(off)
	}
	return fmt.Sprintf("%s at %d of %d: %s", how, off, st.Size(), path)
}

func (in *injector) deleteCache(h *lab.Host, r *rand.Rand) string {
	if r.IntN(2) == 0 {
		return ""
	}
	os.RemoveAll(h.Store()) // files may appear meanwhile
	return h.Name
}

// An exposure is the overwriting of a file that the kernel had mapped or bind-mounted for a mount.
type exposure struct {
	host  *lab.Host
	mount string // empty for a copy, which the kernel holds for mounts of the model
	at    time.Time
}

type exposures struct {
	mu   sync.Mutex
	list []exposure
}

func (e *exposures) add(h *lab.Host, f *os.File) {
	e.mu.Lock()
	defer e.mu.Unlock()
	kind := filepath.Base(filepath.Dir(f.Name()))
	if kind == "backing" {
		e.list = append(e.list, exposure{h, "", time.Now()})
	}
	for _, target := range bindMounts(h, f.Name()) {
		e.list = append(e.list, exposure{h, filepath.Dir(filepath.Dir(target)), time.Now()})
	}
	st, err := f.Stat()
	if err != nil || kind != "table" && kind != "ztoc" && kind != "tmp" {
		return
	}
	inode := fmt.Sprintf(" %d ", st.Sys().(*syscall.Stat_t).Ino)
	for _, p := range mountProcesses(h) {
		if mapped, _ := os.ReadFile(fmt.Sprintf("/proc/%d/maps", p.pid)); strings.Contains(string(mapped), inode) {
			e.list = append(e.list, exposure{h, p.dir, time.Now()})
		}
	}
}

// bindMounts returns where a file of a host's cache is mounted.
func bindMounts(h *lab.Host, path string) (targets []string) {
	mounts, _ := os.ReadFile(fmt.Sprintf("/proc/%d/mountinfo", h.PID()))
	for line := range strings.Lines(string(mounts)) {
		if fields := strings.Fields(line); strings.HasSuffix(fields[3], strings.TrimPrefix(path, h.Dir)) {
			targets = append(targets, fields[4])
		}
	}
	return targets
}

// harmed reports whether a job's mount was exposed since the job began.
func (e *exposures) harmed(j job, mount string, began time.Time) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.ContainsFunc(e.list, func(x exposure) bool {
		if x.at.Before(began) {
			return false
		}
		if x.mount == "" {
			return j.image == model && strings.HasPrefix(mount, x.host.Dir+"/")
		}
		return mount == x.mount
	})
}
