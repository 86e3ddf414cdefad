package units

import (
	"fmt"
	"math"
	"strconv"
	"strings"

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
	return fmt.Sprintf("%.0f s", s)
}

// Seconds writes an estimated time as a number and one unit.
func Seconds(s float64) string {
	switch {
	case s >= 100*60:
		return Round(s/3600) + " h"
	case s >= 100:
		return Round(s/60) + " min"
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

// Round formats an estimate with at most two significant digits, because the model is no more precise than that.
func Round(v float64) string { return thousands(strconv.FormatFloat(twoDigits(v), 'f', -1, 64)) }

func twoDigits(v float64) float64 {
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(v, 'e', 1, 64), 64) // cannot fail on the output of FormatFloat
	return rounded
}

// RoundDollars writes an estimated amount with two significant digits.
func RoundDollars(v float64) string {
	if twoDigits(v) < 10 {
		return Cents(twoDigits(v))
	}
	return "$" + Round(v)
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
