// Package input reads the small text files that users write, and reports invalid input.
package input

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/muster-hpc/muster/agent/control"
)

const maxText = 16 << 20

// Errorf returns a one-line error that makes muster exit with the code for invalid usage.
func Errorf(format string, args ...any) error {
	return &control.Error{Code: control.CodeUsage, Text: strings.Join(strings.Fields(fmt.Sprintf(format, args...)), " ")}
}

// Unsupportedf returns an error for valid input that muster or this host cannot handle.
func Unsupportedf(format string, args ...any) error {
	return &control.Error{Code: control.CodeUnsupported, Text: fmt.Sprintf(format, args...)}
}

// ReadText returns a file as UTF-8 with Unix line endings and without a byte order mark or no-break spaces.
func ReadText(file string) ([]byte, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(transform.NewReader(f, unicode.BOMOverride(transform.Nop)), maxText+1))
	switch {
	case err != nil:
		return nil, err
	case len(b) > maxText:
		return nil, fmt.Errorf("%s is larger than %d MiB", file, maxText>>20)
	case bytes.IndexByte(b, 0) >= 0:
		return nil, fmt.Errorf("%s is not a text file", file)
	}
	return []byte(strings.NewReplacer("\r\n", "\n", "\r", "\n", "\u00a0", " ").Replace(string(b))), nil
}

// Parse opens a file and passes it to parse. Any failure is invalid usage and names the file.
func Parse[T any](file string, parse func(io.Reader) (T, error)) (v T, err error) {
	f, err := os.Open(file)
	if err != nil {
		return v, Errorf("%v", err)
	}
	defer f.Close()
	if v, err = parse(f); err != nil {
		return v, Errorf("%s: %v", file, err)
	}
	return v, nil
}
