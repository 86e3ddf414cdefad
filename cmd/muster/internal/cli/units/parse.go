// Package units parses and formats sizes, rates, durations and money for all commands and the configuration.
package units

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode"
)

// Split separates a leading number from what follows it, without the spaces around either.
func Split(text string) (number, unit string) {
	text = strings.TrimSpace(text)
	unit = strings.TrimLeft(text, "0123456789.,_+")
	if len(unit) > 1 && len(unit) < len(text) && unit[0]|0x20 == 'e' && strings.Contains("+-0123456789", unit[1:2]) {
		unit = strings.TrimLeft(unit[2:], "0123456789")
	}
	return text[:len(text)-len(unit)], strings.TrimSpace(unit)
}

var grouped = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^[1-9]\d{0,2}(,\d{3})+(\.\d*)?$`) })

// Number parses a finite number of 0 or more. A comma may be the decimal mark or separate thousands, but "1,500",
// which could be either, is refused.
func Number(text string) (float64, error) {
	s := strings.ReplaceAll(strings.TrimSpace(text), "_", "")
	if strings.Contains(s, ",") && grouped().MatchString(s) {
		if strings.Count(s, ",") == 1 && !strings.Contains(s, ".") {
			return 0, fmt.Errorf("%q is ambiguous: write %s or %s", s, strings.ReplaceAll(s, ",", ""), strings.ReplaceAll(s, ",", "."))
		}
		s = strings.ReplaceAll(s, ",", "")
	}
	v, err := strconv.ParseFloat(strings.Replace(s, ",", ".", 1), 64)
	if err != nil || !(v >= 0) || v > math.MaxInt64 {
		return 0, fmt.Errorf("%.40q is not a number of 0 or more", text)
	}
	return v, nil
}

// prefix returns the factor of "", "k", "Mi" and so on, or 0.
func prefix(p string) float64 {
	if p == "" {
		return 1
	}
	letter, binary := strings.CutSuffix(strings.ToLower(p), "i")
	power := float64(strings.Index("kmgtp", letter) + 1)
	switch {
	case len(letter) != 1 || power == 0:
		return 0
	case binary:
		return math.Pow(1024, power)
	}
	return math.Pow(1000, power)
}

// scaled is number times factor. A factor of 0 stands for an unknown unit.
func scaled(text, number string, factor float64, expected string) (float64, error) {
	v, err := Number(number)
	if factor == 0 || number == "" || v*factor > math.MaxInt64/2 {
		return 0, fmt.Errorf("%.40q is not %s", text, expected)
	}
	return v * factor, err
}

// ParseSize returns bytes. GB is decimal; GiB, Gi and G are binary.
func ParseSize(text string) (float64, error) {
	number, unit := Split(text)
	p, hasByte := strings.CutSuffix(strings.Replace(strings.ToLower(unit), "bytes", "b", 1), "b")
	if !hasByte && len(p) == 1 {
		p += "i"
	}
	return scaled(text, number, prefix(p), "a size: write it like 20GiB, 1.5GB or 4096")
}

// Mbit is one Mbit/s in bytes per second.
const Mbit = 1e6 / 8

// ParseRate returns bytes per second. A number without a unit is multiplied by bare, or refused if that is 0.
func ParseRate(text string, bare float64) (float64, error) {
	number, unit := Split(text)
	factor := 0.0
	if unit == "" {
		factor = bare
	}
	for suffix, bytes := range map[string]float64{
		"B/s": 1, "Bps": 1, "B/sec": 1, "bit/s": 0.125, "Bit/s": 0.125, "bits/s": 0.125, "bit": 0.125, "b/s": 0.125, "bps": 0.125, "bE": 0.125,
	} {
		// In "mb/s" the case does not tell bits from bytes.
		if p, ok := strings.CutSuffix(unit, suffix); ok && (suffix != "b/s" || p != strings.ToLower(p)) {
			factor = prefix(p) * bytes
		}
	}
	return scaled(text, number, factor, "a rate: write it like 250MB/s, 10Gbit/s or 100Gbps")
}

// ParseMoney returns dollars. The amount may be followed by the unit that it is per, such as "/h".
func ParseMoney(text, per string) (float64, error) {
	clean := strings.NewReplacer("us$", "", "usd", "", "$", "", "per ", "/", "hour", "h", "hr", "h")
	number, unit := Split(clean.Replace(strings.ToLower(text)))
	factor := 0.0
	if unit == "" || strings.EqualFold(strings.ReplaceAll(unit, " ", ""), "/"+per) {
		factor = 1
	}
	return scaled(text, number, factor, "an amount in $/"+per+": write it like 98.32 or '$98.32'")
}

// ParseShare returns a fraction written as 0.13 or 13%.
func ParseShare(text string) (float64, error) {
	number, unit := Split(text)
	return scaled(text, number, map[string]float64{"": 1, "%": 0.01}[unit], "a share: write it like 0.13 or 13%")
}

// ParseBool reads true, yes, on or 1, and their opposites. Empty is false.
func ParseBool(text string) (bool, error) {
	switch strings.ToLower(text) {
	case "true", "t", "yes", "y", "on", "1":
		return true, nil
	case "false", "f", "no", "n", "off", "0", "":
		return false, nil
	}
	return false, fmt.Errorf("%.40q is neither true nor false", text)
}

func timeUnit(name string) time.Duration {
	switch name {
	case "ns":
		return time.Nanosecond
	case "us", "µs", "μs":
		return time.Microsecond
	case "ms":
		return time.Millisecond
	case "s", "sec", "secs", "second", "seconds":
		return time.Second
	case "m", "min", "mins", "minute", "minutes":
		return time.Minute
	case "h", "hr", "hrs", "hour", "hours":
		return time.Hour
	case "d", "day", "days":
		return 24 * time.Hour
	case "w", "week", "weeks":
		return 7 * 24 * time.Hour
	}
	return 0
}

// ParseDuration reads "90s", "1h 30m", "30 days" or [D-]HH:MM:SS. A number without a unit is multiplied by bare, or
// refused if that is 0.
func ParseDuration(text string, bare time.Duration) (time.Duration, error) {
	rest := strings.ToLower(strings.TrimSpace(text))
	if d, err := time.ParseDuration(rest); err == nil {
		return d, nil
	}
	if f := strings.Split(rest, ":"); len(f) == 3 {
		rest = strings.Replace(f[0], "-", "d", 1) + "h" + f[1] + "m" + f[2] + "s"
	}
	total := 0.0
	for first := true; first || rest != ""; first = false {
		number, after := Split(rest)
		rest = strings.TrimLeftFunc(after, unicode.IsLetter)
		unit := timeUnit(after[:len(after)-len(rest)])
		if first && after == "" {
			unit = bare
		}
		v, err := scaled(text, number, float64(unit), "a duration: write it like 30s, 1h30m, 30d or 02:00:00")
		if err != nil {
			return 0, err
		}
		if total += v; total > math.MaxInt64/2 {
			return 0, fmt.Errorf("%.40q is too long a duration", text)
		}
	}
	return time.Duration(math.Round(total)), nil
}
