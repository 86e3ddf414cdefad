package lazyfs

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// An Init holds the raw INIT request and reply of a FUSE connection. The kernel sends INIT only once per mount, so
// every later server, even a newer version, must take its limits from here and not from its own defaults.
type Init struct {
	Request []byte `json:"request"`
	Reply   []byte `json:"reply"` // with its header
}

// Compat names a set of kernel features to disable, so that the behavior on old kernels can be tested on new ones.
// Otherwise features are used whenever the kernel offers them, regardless of its version.
type Compat string

// Compat514 disables what the kernels of RHEL 8 and 9 lack: all features in the second word of flags, such as
// passthrough, and requests of more than 128 KiB.
const Compat514 Compat = "5.14"

// CompatVariable is the environment variable that mount processes and tests take a Compat from.
const CompatVariable = "MUSTER_FUSE_COMPAT"

// ParseCompat validates the value of a flag or of CompatVariable. The empty string disables nothing.
func ParseCompat(s string) (Compat, error) {
	switch c := Compat(s); c {
	case "", Compat514:
		return c, nil
	}
	return "", fmt.Errorf("%s=%q: the only supported value is %q", CompatVariable, s, Compat514)
}

// mask returns flags without the features that c disables.
func (c Compat) mask(flags uint64) uint64 {
	if c == Compat514 {
		return flags & (1<<30 - 1) &^ fuse.CAP_MAX_PAGES
	}
	return flags
}

// wanted is the set of features that the server enables if the kernel offers them.
const wanted uint64 = fuse.CAP_ASYNC_READ |
	fuse.CAP_EXPORT_SUPPORT | // node IDs are rows: "." and ".." of any of them can be looked up at any time
	fuse.CAP_READDIRPLUS | // without READDIRPLUS_AUTO, because walks of an image usually stat each entry
	fuse.CAP_NO_OPEN_SUPPORT | // opening costs no request at all; implies keeping the page cache
	fuse.CAP_NO_OPENDIR_SUPPORT |
	fuse.CAP_PARALLEL_DIROPS |
	fuse.CAP_MAX_PAGES |
	fuse.CAP_CACHE_SYMLINKS |
	fuse.CAP_EXPLICIT_INVAL_DATA | // instead of AUTO_INVAL_DATA, because mtimes do not change
	fuse.CAP_INIT_EXT |
	fuse.CAP_ALLOW_IDMAP

const (
	maxReadSize   = 1 << 20 // bytes in one read, whatever the page size
	maxBackground = 4096    // outstanding kernel read-ahead requests; reaching the limit would also delay cache hits
)

// Negotiate reads and answers the INIT request of a new connection. It must be the first step after mounting. It does
// not block for long, because the kernel queues INIT during the mount. If passthrough is true and the kernel offers it,
// it is enabled, and every open then costs a request (see backing.go).
func Negotiate(dev *os.File, compat Compat, passthrough bool) (Init, error) {
	return MountOptions{Passthrough: passthrough}.Negotiate(dev, compat)
}

// For returns o with the kernel features that the image of c needs.
func (o MountOptions) For(c Config) MountOptions {
	o.Passthrough = HasBacking(c)
	// In a user presentation the user owns every file, and the IDs in an ACL may be invalid in the user namespace.
	o.ACL = !c.Presentation.User && c.Table != nil && c.Table.AnyACLs()
	return o
}

// Negotiate is like the function of that name, with the features of o.
func (o MountOptions) Negotiate(dev *os.File, compat Compat) (Init, error) {
	buf := make([]byte, minReadBuffer)
	var n int
	var err error
	for {
		if n, err = syscall.Read(int(dev.Fd()), buf); !errors.Is(err, syscall.EINTR) {
			break
		}
	}
	if err != nil {
		return Init{}, fmt.Errorf("read INIT from the kernel: %w", err)
	}
	in, err := parseInit(buf[:n])
	if err != nil {
		return Init{}, err
	}
	out := fuse.InitOut{
		Major:               protocolMajor,
		Minor:               min(protocolMinor, in.Minor),
		MaxReadAhead:        max(in.MaxReadAhead, 1<<20),
		MaxBackground:       maxBackground,
		CongestionThreshold: maxBackground / 4 * 3,
		MaxWrite:            4096, // nothing is written; this bounds the size of a request
		TimeGran:            1,
	}
	offered := uint64(in.Flags)
	if in.Flags&fuse.CAP_INIT_EXT != 0 {
		offered = in.Flags64()
	}
	want := wanted
	if o.ACL {
		want |= fuse.CAP_POSIX_ACL
	}
	if o.Passthrough {
		want |= fuse.CAP_PASSTHROUGH
		out.MaxStackDepth = 1 // backing files cannot be on a stacked file system, but an overlay on this mount works
	}
	flags := compat.mask(offered) & want
	out.Flags, out.Flags2 = uint32(flags), uint32(flags>>32)
	if flags&fuse.CAP_MAX_PAGES != 0 {
		out.MaxPages = uint16(maxReadSize / os.Getpagesize())
	}
	head := fuse.OutHeader{Length: uint32(outHeaderSize + initOutSize), Unique: in.Unique}
	reply := slices.Concat(bytesOf(&head), bytesOf(&out))
	if _, err := syscall.Write(int(dev.Fd()), reply); err != nil {
		return Init{}, fmt.Errorf("answer the kernel's INIT: %w", err)
	}
	return Init{Request: buf[:n:n], Reply: reply}, nil
}

func parseInit(req []byte) (*fuse.InitIn, error) {
	if len(req) >= inHeaderSize && len(req) < int(initInSize) {
		// Before protocol 7.36, the request ended after the first word of flags.
		req = append(slices.Clone(req), make([]byte, int(initInSize)-len(req))...)
	}
	in := as[fuse.InitIn](req)
	if in == nil || in.Opcode != opInit {
		return nil, errors.New("the kernel's first request is not INIT")
	}
	if in.Major != protocolMajor || in.Minor < oldestProtocol {
		return nil, fmt.Errorf("the kernel speaks FUSE %d.%d, %d.%d is needed", in.Major, in.Minor, protocolMajor, oldestProtocol)
	}
	return in, nil
}

const initInSize = uintptr(inHeaderSize + 64)

// limits holds the negotiated values that a server needs.
type limits struct {
	flags   uint64
	minor   uint32
	request int // maximum request size in bytes
}

func (i Init) limits() (limits, error) {
	if len(i.Reply) != outHeaderSize+initOutSize {
		return limits{}, fmt.Errorf("stored INIT reply has %d bytes", len(i.Reply))
	}
	out := as[fuse.InitOut](slices.Clone(i.Reply[outHeaderSize:]))
	return limits{
		flags:   out.Flags64(),
		minor:   out.Minor,
		request: max(minReadBuffer, inHeaderSize+40+int(out.MaxWrite)),
	}, nil
}

// passthrough reports whether passthrough was negotiated.
func (i Init) passthrough() bool {
	l, err := i.limits()
	return err == nil && l.flags&fuse.CAP_PASSTHROUGH != 0
}

// String describes the negotiated features, for logs.
func (i Init) String() string {
	l, err := i.limits()
	if err != nil {
		return err.Error()
	}
	b, _ := json.Marshal(map[string]any{"minor": l.minor, "flags": fmt.Sprintf("%#x", l.flags)})
	return string(b)
}
