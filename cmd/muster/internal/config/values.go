package config

import (
	"encoding"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/go-viper/mapstructure/v2"

	"github.com/muster-hpc/muster/cmd/muster/internal/units"
)

// set stores a value from the file, a variable or a flag. Nil keeps the default.
func (s Setting) set(value any) (err error) {
	if value == nil {
		return nil
	}
	text := strings.TrimSpace(fmt.Sprint(value))
	switch field := s.Value.Addr().Interface().(type) {
	case encoding.TextUnmarshaler:
		return field.UnmarshalText([]byte(text))
	case *time.Duration:
		*field, err = units.ParseDuration(text, time.Second)
	case *bool:
		*field, err = units.ParseBool(text)
	case *int:
		if f, ok := value.(float64); ok && f != math.Trunc(f) || mapstructure.WeakDecode(value, field) != nil {
			err = fmt.Errorf("%.40q is not a whole number", text)
		}
	case *[]string:
		if _, ok := value.(string); ok {
			value = strings.FieldsFunc(text, func(r rune) bool { return r == ',' })
		}
		var items []string
		err = mapstructure.WeakDecode(value, &items)
		*field = joinBrackets(items)
	default:
		err = mapstructure.WeakDecode(value, field)
	}
	return err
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
