package estimate

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
)

// FlagHelp describes a parameter and its default.
func FlagHelp(p costmodel.Parameter) string {
	note, _, _ := strings.Cut(p.Note, "; give --")
	return fmt.Sprintf("parameter, in %s: %s (default %s)", p.Unit, note, writtenRange(p))
}

func parseValue(text, unit string) (float64, error) {
	switch {
	case unit == "B/s":
		return units.ParseRate(text, 0)
	case unit == "share":
		return units.ParseShare(text)
	case unit == "s" || strings.HasPrefix(unit, "s/"):
		d, err := units.ParseDuration(strings.TrimSuffix(text, unit[1:]), time.Second)
		return d.Seconds(), err
	case strings.HasPrefix(unit, "$/"):
		return units.ParseMoney(text, unit[2:])
	}
	return units.Number(text)
}

// parseRange reads VALUE, LOW..HIGH or LOW..MIDDLE..HIGH. Numbers without a unit take that of the last.
// The middle of two values is their geometric mean.
func parseRange(text, unit string) (r costmodel.Range, err error) {
	parts := strings.Split(text, "..")
	v := make([]float64, len(parts))
	number, shared := units.Split(parts[len(parts)-1])
	for i, part := range parts {
		if _, own := units.Split(part); own == "" && number != "" {
			part += shared
		}
		if v[i], err = parseValue(part, unit); err != nil {
			return r, err
		}
	}
	if len(v) > 3 || !slices.IsSorted(v) {
		return r, fmt.Errorf("%q is not a range: write LOW..HIGH or LOW..MIDDLE..HIGH", text)
	}
	r = costmodel.Range{Low: v[0], Mid: v[len(v)/2], High: v[len(v)-1]}
	if len(v) == 2 {
		r.Mid = cmp.Or(math.Sqrt(r.Low*r.High), r.High/2)
	}
	return r, nil
}

// writtenRange is a parameter's value as parseRange reads it.
func writtenRange(p costmodel.Parameter) string {
	text := amount(p.Mid, p.Unit)
	if p.Low < p.High {
		text = amount(p.Low, p.Unit) + ".." + text + ".." + amount(p.High, p.Unit)
	}
	if p.Unit == "B/s" {
		text += shownUnit(p.Unit)
	}
	return text
}

// amount writes a parameter's value in the unit that shownUnit names.
func amount(v float64, unit string) string {
	if unit == "B/s" {
		v /= 1e6
	}
	if v >= 1000 {
		return strconv.FormatFloat(v, 'f', 0, 64)
	}
	return strconv.FormatFloat(v, 'g', 4, 64)
}

func shownUnit(unit string) string {
	if unit == "B/s" {
		return "MB/s"
	}
	return unit
}
