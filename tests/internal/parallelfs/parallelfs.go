// Package parallelfs stands in for a parallel file system. It shows one directory to the hosts of a lab, each through a
// FUSE mount of its own, and counts and limits what they read together. Imitate adds the restrictions of a real one.
package parallelfs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

// An FS is a file system. Without a Personality it is read-only, and clients cache nothing.
type FS struct {
	Source string // where to write the files
	Path   string // where the hosts see them, after Attach

	top     string
	clients []*fuse.Server

	bytes, operations, recalls atomic.Int64
	archived                   sync.Map // by inode number

	mu   sync.Mutex
	rate float64   // bytes per second; 0: no limit
	free time.Time // when the reads so far have been served

	users map[uint32]*User // guarded by mu
}

// New makes a file system for so many hosts. It needs root, and must be called before their lab is made.
func New(hosts int) (*FS, error) { return create(hosts, nil, "") }

// NewShared is like New, with a type by which muster recognizes a shared file system.
func NewShared(hosts int) (*FS, error) { return create(hosts, nil, "glusterfs") }

// Imitate is New for a file system that every user can write to. It neither counts nor limits requests.
func Imitate(hosts int, p Personality) (*FS, error) { return create(hosts, &p, "") }

func create(hosts int, p *Personality, subtype string) (_ *FS, err error) {
	top, err := os.MkdirTemp("/tmp", "muster-parallelfs-") // TMPDIR may be private
	if err != nil {
		return nil, err
	}
	f := &FS{top: top, Source: filepath.Join(top, "source"), Path: filepath.Join(top, "shared"), users: map[uint32]*User{}}
	err = errors.Join(os.Chmod(top, 0o755), os.Mkdir(f.Source, 0o755), os.Mkdir(f.Path, 0o755))
	if p != nil {
		err = errors.Join(err, os.Chmod(f.Source, 0o777))
	}
	for i := 0; i < hosts && err == nil; i++ {
		err = f.mount(i, p, subtype)
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// Client returns where the mount of host i is without a lab.
func (f *FS) Client(i int) string { return filepath.Join(f.top, fmt.Sprint("client", i)) }

func (f *FS) mount(host int, p *Personality, subtype string) error {
	dir := f.Client(host)
	root, err := fs.NewLoopbackRoot(f.Source)
	if err := errors.Join(err, os.Mkdir(dir, 0o755)); err != nil {
		return err
	}
	o := &fs.Options{MountOptions: fuse.MountOptions{
		Name: subtype, AllowOther: true, DirectMountStrict: true, Options: []string{"ro", "default_permissions"}, MaxWrite: 1 << 20,
		DisableXAttrs: true, DisableSplice: true, DisableReadDirPlus: true, DisabledCapabilities: fuse.CAP_PASSTHROUGH,
	}}
	var client fuse.RawFileSystem
	if p == nil {
		client = counted{fs.NewNodeFS(root, o), f}
	} else {
		o.Options, o.EnableLocks = []string{"default_permissions"}, p.lockError != 0
		o.AttrTimeout, o.EntryTimeout, o.NegativeTimeout = &p.cacheTime, &p.cacheTime, &p.cacheTime
		client = imitation{fs.NewNodeFS(root, o), *p, f, host}
	}
	server, err := fuse.NewServer(client, dir, &o.MountOptions)
	if err != nil {
		return err
	}
	f.clients = append(f.clients, server)
	go server.Serve()
	return server.WaitMount()
}

// Attach mounts the file system on each host.
func (f *FS) Attach(l *lab.Lab) error {
	for i, h := range l.Hosts {
		if out, err := h.Command("mount", "--bind", f.Client(i), f.Path).CombinedOutput(); err != nil {
			return fmt.Errorf("mount on %s: %w: %s", h.Name, err, out)
		}
	}
	return nil
}

// Close removes the file system with its files. Close the lab first.
func (f *FS) Close() {
	for i := range f.clients {
		_ = syscall.Unmount(f.Client(i), syscall.MNT_DETACH) // a server ends with the last namespace that has its mount
	}
	_ = os.RemoveAll(f.top)
}

// Limit sets the rate of all hosts together, in bytes per second. 0 lifts the limit.
func (f *FS) Limit(rate float64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.rate = rate
}

// Take returns the bytes read and the metadata operations since the last call.
func (f *FS) Take() (bytes, operations int64) { return f.bytes.Swap(0), f.operations.Swap(0) }

// serve waits for the turn of a read.
func (f *FS) serve(ctx context.Context, bytes int) {
	f.bytes.Add(int64(bytes))
	f.mu.Lock()
	if f.rate > 0 {
		const burst = 20 * time.Millisecond // so that the time between two reads of one client is not lost
		if earliest := time.Now().Add(-burst); f.free.Before(earliest) {
			f.free = earliest
		}
		f.free = f.free.Add(time.Duration(float64(bytes) / f.rate * float64(time.Second)))
	}
	wait := time.Until(f.free)
	f.mu.Unlock()
	select {
	case <-time.After(wait):
	case <-ctx.Done():
	}
}

// counted accounts for the requests of one client.
type counted struct {
	fuse.RawFileSystem
	fs *FS
}

func (c counted) Read(cancel <-chan struct{}, in *fuse.ReadIn, buf []byte) (fuse.ReadResult, fuse.Status) {
	user := c.fs.User(int(in.Uid))
	if !user.admit(Reads, cancel) {
		return nil, fuse.EINTR
	}
	result, status := c.RawFileSystem.Read(cancel, in, buf)
	if !status.Ok() {
		return nil, status
	}
	data, status := result.Bytes(buf)
	user.bytes.Add(int64(len(data)))
	c.fs.serve(&fuse.Context{Cancel: cancel}, len(data))
	return fuse.ReadResultData(data), status
}

func (c counted) Lookup(cancel <-chan struct{}, in *fuse.InHeader, name string, out *fuse.EntryOut) fuse.Status {
	c.fs.operations.Add(1)
	return c.RawFileSystem.Lookup(cancel, in, name, out)
}

func (c counted) GetAttr(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	c.fs.operations.Add(1)
	return c.RawFileSystem.GetAttr(cancel, in, out)
}

func (c counted) Open(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	c.fs.operations.Add(1)
	status := c.RawFileSystem.Open(cancel, in, out)
	out.OpenFlags |= fuse.FOPEN_DIRECT_IO
	return status
}

func (c counted) ReadDir(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	c.fs.operations.Add(1)
	if !c.fs.User(int(in.Uid)).admit(Listings, cancel) {
		return fuse.EINTR
	}
	return c.RawFileSystem.ReadDir(cancel, in, out)
}

func (c counted) Readlink(cancel <-chan struct{}, in *fuse.InHeader) ([]byte, fuse.Status) {
	c.fs.operations.Add(1)
	return c.RawFileSystem.Readlink(cancel, in)
}
