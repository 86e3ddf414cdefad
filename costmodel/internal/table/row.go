package table

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"sync"
)

// A Row gives access to one line by column name. It keeps its first error, which [Each] returns.
type Row struct {
	table *table
	cells []string
	err   error
}

// Fail rejects the row.
func (r *Row) Fail(format string, args ...any) {
	if r.err == nil {
		r.err = fmt.Errorf(format, args...)
	}
}

// Optional returns a cell's text, which is empty if there is no such column. It undoes [Escape].
func (r *Row) Optional(column string) string {
	i, ok := r.table.columns[column]
	if !ok {
		return ""
	}
	s := r.cells[i]
	if rest, ok := strings.CutPrefix(s, "'"); ok && isFormula(rest) {
		s = rest
	}
	if len(s) > maxField {
		r.Fail("%s is longer than %d bytes", column, maxField)
	}
	return s
}

// Text returns a cell that must not be empty.
func (r *Row) Text(column string) string {
	s := r.Optional(column)
	if s == "" {
		r.Fail("%s is empty", column)
	}
	return s
}

// Escape marks text that a spreadsheet would evaluate as a formula with a leading apostrophe.
func Escape(text string) string {
	if isFormula(text) {
		return "'" + text
	}
	return text
}

func isFormula(text string) bool {
	return strings.IndexAny(strings.TrimLeft(text, "' \t\r\n"), "=+-@") == 0
}

// Dollars is the unit of columns whose cells may carry a dollar sign.
const Dollars = "dollars"

// Number returns a cell's value, which must lie within [low, high]. The unit is for the error message.
func (r *Row) Number(column string, low, high float64, unit string) float64 {
	s := r.Optional(column)
	if unit == Dollars {
		s = strings.Trim(s, "$ ")
	}
	v, comma := readings(s)
	switch {
	case math.IsNaN(v):
		v = comma
	case math.IsNaN(comma) || v == comma:
	case r.table.uses(',') && !r.table.uses('.'):
		v = comma
	case r.table.uses(',') || strings.Contains(s, ",") && !r.table.uses('.'):
		r.Fail("%s is %q, which could be %g or %g; use a decimal point and no thousands separator", column, s, v, comma)
	}
	if !(v >= low && v <= high) {
		r.Fail("%s is %.40q; it must be a number of %s from %.0f to %.0f", column, s, unit, low, high)
		return 0
	}
	return v
}

// OptionalNumber is Number for a column that may be absent or blank, which gives 0.
func (r *Row) OptionalNumber(column string, high float64, unit string) float64 {
	switch strings.ToLower(r.Optional(column)) {
	case "", "-", "na", "n/a", "#n/a", "null", "none":
		return 0
	}
	return r.Number(column, 0, high, unit)
}

var grouped = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^[1-9]\d{0,2}([,'’ \x{a0}\x{202f}]\d{3})+(\.\d*)?$`)
})

var (
	swapMarks = strings.NewReplacer(".", ",", ",", ".")
	ungroup   = strings.NewReplacer(",", "", "'", "", "’", "", " ", "", "\u00a0", "", "\u202f", "")
)

// readings returns the value of s with a decimal point and with a decimal comma; NaN where it has none.
func readings(s string) (point, comma float64) {
	parse := func(s string) float64 {
		v, err := strconv.ParseFloat(s, 64)
		if err != nil && grouped().MatchString(s) {
			v, err = strconv.ParseFloat(ungroup.Replace(s), 64)
		}
		if err != nil {
			return math.NaN()
		}
		return v
	}
	return parse(s), parse(swapMarks.Replace(s))
}

// uses reports whether some cell can only be read with the given decimal mark.
func (t *table) uses(mark byte) bool {
	if t.marks != nil {
		return t.marks[mark]
	}
	t.marks = map[byte]bool{}
	if t.separator == ',' && !strings.Contains(t.body, `"`) {
		t.marks['.'] = true // no cell can hold a comma
		return t.marks[mark]
	}
	for c := reader(t.body, t.separator); ; {
		cells, err := c.Read()
		if err != nil {
			return t.marks[mark]
		}
		for _, cell := range cells {
			switch point, comma := readings(strings.Trim(cell, "$ ")); {
			case math.IsNaN(point) == math.IsNaN(comma):
			case math.IsNaN(point):
				t.marks[','] = true
			default:
				t.marks['.'] = true
			}
		}
	}
}
