package units

import (
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/ztoc"
)

// Bytes writes a number of bytes in decimal units.
func Bytes[N int64 | float64](n N) string {
	switch {
	case n < 1:
		return "0"
	case n >= 10e12:
		return thousands(fmt.Sprintf("%.1f TB", float64(n)/1e12))
	}
	return render.Bytes(int64(n))
}

// Digest abbreviates a digest.
func Digest(d ztoc.Digest) string { return fmt.Sprintf("%.12s", d.Hex()) }

// ExactSeconds writes a measured time, to a hundredth of a second if it is short.
func ExactSeconds(s float64) string {
	if s < 100 {
		return fmt.Sprintf("%.2f s", s)
	}
	return Seconds(s)
}

// Seconds writes an estimated time.
func Seconds(s float64) string {
	switch {
	case s >= 100*3600:
		return fmt.Sprintf("%.0f h", s/3600)
	case s >= 120:
		return time.Duration(s * float64(time.Second)).Round(time.Second).String()
	case s >= 10:
		return fmt.Sprintf("%.0f s", s)
	}
	return fmt.Sprintf("%.1f s", s)
}

// Figure writes a number with three significant digits.
func Figure(v float64) string {
	if v == 0 || math.IsNaN(v) || math.IsInf(v, 0) {
		return fmt.Sprint(v)
	}
	digits := max(0, 2-int(math.Floor(math.Log10(math.Abs(v)))))
	return thousands(fmt.Sprintf("%.*f", min(digits, 4), v))
}

// Cents writes dollars to the cent.
func Cents(v float64) string { return "$" + thousands(fmt.Sprintf("%.2f", v)) }

// Dollars leaves out the cents of large amounts.
func Dollars(v float64) string {
	if v >= 1000 {
		return "$" + thousands(fmt.Sprintf("%.0f", v))
	}
	return Cents(v)
}

// thousands puts commas into a decimal number.
func thousands(s string) string {
	whole, rest, has := strings.Cut(s, ".")
	for i := len(whole) - 3; i > 0 && whole[i-1] != '-'; i -= 3 {
		whole = whole[:i] + "," + whole[i:]
	}
	if has {
		whole += "." + rest
	}
	return whole
}

// Count is n things in words.
func Count(n int, thing string) string {
	if n == 1 {
		return "1 " + thing
	}
	return fmt.Sprintf("%d %ss", n, thing)
}
