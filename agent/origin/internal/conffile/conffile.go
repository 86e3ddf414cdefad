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

	"github.com/pelletier/go-toml/v2"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// MaxSize bounds a file, in bytes.
const MaxSize = 16 << 20

// Read returns the text of a file as UTF-8 with LF line endings and no byte order mark. A missing file and /dev/null
// read as empty. A link to a missing file is an error, and so is anything else that is not a regular file, since reading it might block.
func Read(path string) ([]byte, error) {
	_, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) || path == os.DevNull {
		return nil, nil
	}
	st, err := os.Stat(path)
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

// Explain adds a file's name to the error of reading or parsing it, and the line of a TOML error.
func Explain(file string, err error) error {
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		return fmt.Errorf("%s: %w", failed.Path, failed.Err)
	}
	if syntax, ok := errors.AsType[*toml.DecodeError](err); ok {
		line, _ := syntax.Position()
		return fmt.Errorf("%s: line %d: %w", file, line, err)
	}
	return fmt.Errorf("%s: %w", file, err)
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
