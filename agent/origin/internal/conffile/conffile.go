// Package conffile locates and reads the configuration files of other container tools.
package conffile

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"syscall"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// MaxSize bounds a file, in bytes.
const MaxSize = 16 << 20

// Read returns the text of a file as UTF-8 with LF line endings and no byte order mark. A missing file and /dev/null
// read as empty. Anything else that is not a regular file is an error, since reading it might block.
func Read(path string) ([]byte, error) {
	st, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) || path == os.DevNull {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if !st.Mode().IsRegular() || st.Size() > MaxSize {
		return nil, fmt.Errorf("not a regular file of at most %d bytes", MaxSize)
	}
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	if b, _, err = transform.Bytes(unicode.BOMOverride(transform.Nop), b); err != nil {
		return nil, err
	}
	b = bytes.ReplaceAll(b, []byte("\r\n"), []byte("\n"))
	return bytes.ReplaceAll(b, []byte("\r"), []byte("\n")), nil
}

// Home returns a path below the user's home directory, or "" if the user has none.
func Home(path string) string {
	if home := Under("HOME", path); home != "" {
		return home
	}
	if u, err := user.Current(); err == nil && u.HomeDir != "" {
		return filepath.Join(u.HomeDir, path)
	}
	return ""
}

// Under returns a path below the directory that an environment variable names, or "" if it is unset.
func Under(variable, path string) string {
	if dir := os.Getenv(variable); dir != "" {
		return filepath.Join(dir, path)
	}
	return ""
}
