// Package ldcache adds libraries to glibc's /etc/ld.so.cache. ldconfig would do that by reading from every library,
// which downloads much of a lazily mounted image; and many images have no ldconfig.
//
// The file has a header, entries sorted by descending name, and NUL-terminated strings whose offsets count from the
// header. Before glibc 2.32, a table in an older format precedes it.
package ldcache

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"path"
	"runtime"
	"slices"
	"strings"
)

const (
	magic      = "glibc-ld.so.cache1.1"
	headerSize = 48 // magic, number of entries, size of the strings, optional fields
	entrySize  = 24 // flags, name, path, OS version (32 bits each), hardware capabilities (64 bits)
	maxString  = 4096
	// An entry with this capability is an optimized variant in glibc-hwcaps, described in an extension of the file.
	hwcapsVariant = 1 << 62
)

// nativeFlags mark a glibc library of this architecture.
var nativeFlags = map[string]uint32{"amd64": 0x303, "ppc64le": 0x503, "arm64": 0xa03, "riscv64": 0x1003}[runtime.GOARCH]

var order = binary.NativeEndian

type entry struct {
	flags      uint32
	name, path string
	hwcap      uint64
}

// Add returns cache with the given files, which replace libraries of the same name. Like the dynamic linker, it treats
// a damaged cache as empty. glibc-hwcaps variants are dropped, so the baseline build of such a library is used.
func Add(cache []byte, files []string) []byte {
	entries := decode(cache)
	for _, f := range files {
		added := entry{flags: nativeFlags, name: path.Base(f), path: f}
		entries = slices.DeleteFunc(entries, func(e entry) bool { return e.name == added.name && e.flags == added.flags })
		entries = append(entries, added)
	}
	slices.SortStableFunc(entries, func(a, b entry) int { return compareNames(b.name, a.name) })
	return encode(entries)
}

// Files returns the paths of the libraries in cache that are for this architecture.
func Files(cache []byte) (files []string) {
	for _, e := range decode(cache) {
		if e.flags == nativeFlags {
			files = append(files, e.path)
		}
	}
	return files
}

func decode(cache []byte) (entries []entry) {
	start := bytes.Index(cache, []byte(magic))
	if start < 0 || len(cache)-start < headerSize {
		return nil
	}
	cache = cache[start:]
	count := int(order.Uint32(cache[len(magic):]))
	if count > (len(cache)-headerSize)/entrySize {
		return nil
	}
	all := string(cache)
	text := func(field []byte) string {
		s, _, _ := strings.Cut(all[min(int(order.Uint32(field)), len(all)):], "\x00")
		return s
	}
	for b := range slices.Chunk(cache[headerSize:][:count*entrySize], entrySize) {
		e := entry{order.Uint32(b), text(b[4:]), text(b[8:]), order.Uint64(b[16:])}
		if e.name == "" || e.path == "" || len(e.name)+len(e.path) > maxString {
			return nil
		}
		if e.hwcap&hwcapsVariant == 0 {
			entries = append(entries, e)
		}
	}
	return entries
}

func encode(entries []entry) []byte {
	tableSize := headerSize + len(entries)*entrySize
	b := make([]byte, tableSize)
	for i, e := range entries {
		record := b[headerSize+i*entrySize:]
		order.PutUint32(record, e.flags)
		order.PutUint32(record[4:], uint32(len(b)))
		order.PutUint32(record[8:], uint32(len(b)+len(e.name)+1))
		order.PutUint64(record[16:], e.hwcap)
		b = append(b, e.name+"\x00"+e.path+"\x00"...)
	}
	copy(b, magic)
	order.PutUint32(b[len(magic):], uint32(len(entries)))
	order.PutUint32(b[len(magic)+4:], uint32(len(b)-tableSize))
	return b
}

// compareNames is the order of the linker's binary search: numbers compare by value and follow all other characters.
func compareNames(a, b string) int {
	for a != "" && b != "" {
		var x, y uint64
		x, a = nextToken(a)
		y, b = nextToken(b)
		if x != y {
			return cmp.Compare(x, y)
		}
	}
	return cmp.Compare(len(a), len(b))
}

func nextToken(s string) (rank uint64, rest string) {
	rest = strings.TrimLeft(s, "0123456789")
	if len(rest) == len(s) {
		return uint64(s[0]), s[1:]
	}
	for _, digit := range s[:len(s)-len(rest)] {
		rank = 10*rank + uint64(digit-'0')
	}
	return 256 + rank, rest
}
