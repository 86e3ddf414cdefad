package config

import (
	"fmt"
	"strconv"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
)

// A Size is a number of bytes, written like 20GiB, 512MiB, 1.5GB or 4096.
type Size int64

// UnmarshalText reads a size; K, M, G and T alone mean KiB to TiB.
func (s *Size) UnmarshalText(b []byte) error {
	n, err := units.ParseSize(string(b))
	if err != nil {
		return err
	}
	*s = Size(n)
	return nil
}

// MarshalText writes a size as String does.
func (s Size) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

func (s Size) String() string {
	for _, u := range []struct {
		name string
		n    Size
	}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}} {
		if s >= u.n && s%u.n == 0 {
			return fmt.Sprintf("%d%s", s/u.n, u.name)
		}
	}
	return strconv.FormatInt(int64(s), 10)
}

// Set and Type make a Size a flag.
func (s *Size) Set(v string) error { return s.UnmarshalText([]byte(v)) }

// Type is the flag's type in help texts.
func (s *Size) Type() string { return "size" }
