// Package table reads delimited text as people and spreadsheets save it.
//
// It accepts UTF-8, UTF-16 with a byte order mark and Windows-1252; any line ending; commas, semicolons, tabs or bars
// as separators; title lines above the header; any case and order of columns; blank rows, repeated headers and padding.
// Anything that could be read in two ways is an error that names the line.
package table

import (
	"bytes"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
	utf "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	"golang.org/x/text/unicode/norm"
)

const (
	maxBytes      = 512 << 20
	maxRows       = 2_000_000
	maxField      = 1024
	maxTitleLines = 50
	maxHeader     = 64 << 10
)

// Decode returns the content of r as UTF-8 with Unix line endings.
func Decode(r io.Reader) (string, error) {
	r = transform.NewReader(r, utf.BOMOverride(transform.Nop))
	var buf bytes.Buffer
	for _, limit := range []int64{maxHeader, maxBytes} { // a binary file is refused after its first block
		if _, err := buf.ReadFrom(io.LimitReader(r, limit)); err != nil {
			return "", err
		}
		if bytes.IndexByte(buf.Bytes(), 0) >= 0 {
			return "", errors.New("not a text file; decompress it, or save the spreadsheet as CSV")
		}
	}
	if buf.Len() > maxBytes {
		return "", fmt.Errorf("the file is larger than %d MiB", maxBytes>>20)
	}
	text := buf.String()
	if !utf8.ValidString(text) {
		var err error
		if text, err = charmap.Windows1252.NewDecoder().String(text); err != nil {
			return "", err
		}
	}
	return strings.NewReplacer("\r\n", "\n", "\r", "\n", "\ufeff", "", "\x1a", "").Replace(norm.NFC.String(text)), nil
}

type table struct {
	body      string // everything below the header
	offset    int    // line number of the header
	separator rune
	header    []string
	columns   map[string]int
	marks     map[byte]bool // decimal marks that the file uses unambiguously; nil until needed
}

// Each calls visit for every data row of text, which must have the required columns and at least one row.
// It stops at the first row that has failed.
func Each(text string, required []string, visit func(*Row)) error {
	t, err := findHeader(text, required)
	if err != nil {
		return err
	}
	c, rows := reader(t.body, t.separator), 0
	for {
		cells, err := c.Read()
		if bad, ok := errors.AsType[*csv.ParseError](err); ok {
			return fmt.Errorf("line %d: a quotation mark is not closed or is misplaced", t.offset+bad.StartLine)
		} else if err != nil {
			break // a string has no read error but its end
		}
		used := trim(cells)
		comment := used > 0 && len(cells) < len(t.header) && strings.HasPrefix(cells[0], "#")
		if used == 0 || comment || t.isHeader(cells[:used]) {
			continue
		}
		line, _ := c.FieldPos(0)
		row := Row{table: t, cells: cells}
		switch rows++; {
		case rows > maxRows:
			row.Fail("more than %d rows", maxRows)
		case len(cells) < len(t.header) || used > len(t.header):
			row.Fail("%d fields separated by %q, but the header has %d", len(cells), t.separator, len(t.header))
		default:
			visit(&row)
		}
		if row.err != nil {
			return fmt.Errorf("line %d: %w", t.offset+line, row.err)
		}
	}
	if rows == 0 {
		return errors.New("no line of data after the header")
	}
	return nil
}

func reader(text string, separator rune) *csv.Reader {
	c := csv.NewReader(strings.NewReader(text))
	c.Comma, c.FieldsPerRecord, c.ReuseRecord, c.TrimLeadingSpace = separator, -1, true, separator != '\t'
	return c
}

// trim removes padding and returns the number of cells up to the last one that is not empty.
func trim(cells []string) (used int) {
	for i := range cells {
		if cells[i] = strings.TrimSpace(cells[i]); cells[i] != "" {
			used = i + 1
		}
	}
	return used
}

// columnName turns "Total Bytes" into "total_bytes".
func columnName(cell string) string {
	other := func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) }
	return strings.Join(strings.FieldsFunc(strings.ToLower(cell), other), "_")
}

func (t *table) isHeader(cells []string) bool {
	return slices.EqualFunc(cells, t.header, func(cell, name string) bool { return columnName(cell) == name })
}

// findHeader picks the line and separator that yield most of the required columns.
func findHeader(text string, required []string) (*table, error) {
	needed := strings.Join(required, ", ")
	if strings.TrimSpace(text) == "" {
		return nil, fmt.Errorf("the file is empty; its first line must name the columns %s", needed)
	}
	t, missing := &table{}, required
	for number := 1; number <= maxTitleLines && len(missing) > 0; number++ {
		var line string
		line, text, _ = strings.Cut(text, "\n")
		for _, separator := range ",;\t|" {
			names, _ := reader(line[:min(len(line), maxHeader)], separator).Read() // a title need not be CSV
			names = names[:trim(names)]
			for i := range names {
				names[i] = columnName(names[i])
			}
			absent := slices.DeleteFunc(slices.Clone(required), func(n string) bool { return slices.Contains(names, n) })
			if len(absent) < len(missing) {
				t, missing = &table{body: text, offset: number, separator: separator, header: names}, absent
			}
		}
	}
	if len(missing) > 0 {
		return nil, fmt.Errorf("line %d: column %s missing; the header must name %s, separated by commas, semicolons or tabs",
			max(t.offset, 1), strings.Join(missing, ", "), needed)
	}
	t.columns = map[string]int{}
	for i, name := range t.header {
		if _, twice := t.columns[name]; twice && name != "" {
			return nil, fmt.Errorf("line %d: column %.60q appears twice", t.offset, name)
		}
		t.columns[name] = i
	}
	return t, nil
}
