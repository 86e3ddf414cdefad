package config

import (
	"encoding"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
)

// setFromFile is set for a value in the configuration file.
func (s Setting) setFromFile(value any, tolerate tolerance) error {
	return s.store(value, validator{s.Key, true, tolerate})
}

// set is for a value that may come from a variable or a flag.
func (s Setting) set(value any, tolerate tolerance) error {
	return s.store(value, validator{s.Key, false, tolerate})
}

// store validates and stores a string or a []string. Nil keeps the default.
func (s Setting) store(value any, v validator) error {
	items, isList := value.([]string)
	text, isText := value.(string)
	text = strings.TrimSpace(text)
	list, takesList := s.Value.Addr().Interface().(*[]string)
	switch {
	case !isList && !isText:
		return nil
	case !takesList && isList:
		return errors.New("it takes one value, not a list")
	case !takesList:
		return s.setText(text, v)
	case isText:
		items = strings.FieldsFunc(text, func(r rune) bool { return r == ',' || r == '\n' })
	}
	*list = []string{}
	for _, item := range joinBrackets(items) {
		if item == "" {
			continue
		}
		item, err := v.validate(item)
		if err != nil {
			return err
		}
		*list = append(*list, item)
	}
	if len(items) > 0 && len(*list) == 0 { // an empty list often means "all"
		*list = []string{""}
		return v.tolerate(errors.New("the list has only empty items; write [] for an empty list"))
	}
	return nil
}

func (s Setting) setText(text string, v validator) (err error) {
	switch field := s.Value.Addr().Interface().(type) {
	case encoding.TextUnmarshaler:
		return field.UnmarshalText([]byte(text))
	case *time.Duration:
		*field, err = units.ParseDuration(text, time.Second)
	case *bool:
		*field, err = units.ParseBool(text)
	case *int:
		*field, err = parseInt(text)
	case *string:
		*field, err = v.validate(text)
	}
	return err
}

// parseInt reads a decimal number, also as YAML allows it to be written: 1_000, 16.0, 1e3 or 0x10. Empty is 0.
func parseInt(text string) (int, error) {
	if text == "" {
		return 0, nil
	}
	if n, err := strconv.ParseInt(text, 0, 32); err == nil && strings.ContainsAny(text, "xob") {
		return int(n), nil
	}
	f, err := strconv.ParseFloat(strings.ReplaceAll(text, "_", ""), 64)
	if err != nil || f != math.Trunc(f) || math.Abs(f) > math.MaxInt32 {
		return 0, fmt.Errorf("%.40q is not a whole number", text)
	}
	return int(f), nil
}

// joinBrackets trims items and restores host lists such as node[1,3] that were split at their commas.
func joinBrackets(items []string) []string {
	joined, open := []string{}, false
	for _, item := range items {
		item = strings.TrimSpace(item)
		if last := len(joined) - 1; open && strings.IndexAny(item, "0123456789") == 0 {
			joined, item = joined[:last], joined[last]+","+item
		}
		joined, open = append(joined, item), strings.Count(item, "[") > strings.Count(item, "]")
	}
	return joined
}
