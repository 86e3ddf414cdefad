// Package statefile reads and writes the agent's versioned JSON records. Files named *.gz are compressed.
// A file that cannot be read, for example one from a newer version, is never overwritten or deleted.
package statefile

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"
)

// Version is the current record format. Adding a field does not change it.
const Version = 1

const (
	maxSize    = 64 << 20 // of a record, uncompressed
	tempSuffix = ".new"
)

// Header is embedded in every record. A record without a version is version 1.
type Header struct {
	Version int `json:"version"`
}

// Read decodes a record into v.
func Read(path string, v any) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	r := io.Reader(f)
	if filepath.Ext(path) == ".gz" {
		if r, err = gzip.NewReader(f); err != nil {
			return err
		}
	}
	var h Header
	b, err := io.ReadAll(io.LimitReader(r, maxSize))
	if err = cmp.Or(err, json.Unmarshal(b, &h)); err != nil {
		return err
	}
	if h.Version > Version {
		return fmt.Errorf("record version %d is newer than the supported version %d", h.Version, Version)
	}
	return json.Unmarshal(b, v)
}

var compressors = sync.Pool{New: func() any { return gzip.NewWriter(nil) }} // each takes a megabyte

// Write replaces a record atomically. It does not fsync: prologs wait for it, and mounts do not survive a power loss.
func Write[T any](path string, v T) error {
	b, err := json.Marshal(v)
	if err == nil && filepath.Ext(path) == ".gz" {
		var buf bytes.Buffer
		z := compressors.Get().(*gzip.Writer)
		defer compressors.Put(z)
		z.Reset(&buf)
		_, err = z.Write(b)
		err = errors.Join(err, z.Close())
		b = buf.Bytes()
	}
	if err = errors.Join(err, os.MkdirAll(filepath.Dir(path), 0o700), preserve[T](path)); err != nil {
		return err
	}
	temp := path + tempSuffix
	defer os.Remove(temp)
	if err := os.WriteFile(temp, b, 0o600); err != nil {
		return err
	}
	return os.Rename(temp, path)
}

// RemovePartial deletes the temporary files of writers that were killed. Nothing may be writing to dir.
func RemovePartial(dir string) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		if filepath.Ext(e.Name()) == tempSuffix {
			_ = os.Remove(filepath.Join(dir, e.Name()))
		}
	}
}

// Remove deletes a record of type T, if possible.
func Remove[T any](path string) {
	if preserve[T](path) == nil {
		_ = os.Remove(path)
	}
}

// preserve moves an unreadable file out of the way.
func preserve[T any](path string) error {
	if err := Read(path, new(T)); err == nil || errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return os.Rename(path, fmt.Sprintf("%s.%d.unreadable", path, time.Now().UnixNano()))
}
