package config

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"
)

// A Setting is one leaf of Config.
type Setting struct {
	Key   string
	Help  string
	Value reflect.Value // addressable, in the Config that settings was given
}

func (s Setting) Flag() string { return strings.ReplaceAll(s.Key, ".", "-") }
func (s Setting) Variable() string {
	return "MUSTER_" + strings.ToUpper(strings.NewReplacer(".", "_", "-", "_").Replace(s.Key))
}

// Settings lists the leaves of c in the order of the struct.
func Settings(c *Config) (all []Setting) {
	var walk func(prefix string, v reflect.Value)
	walk = func(prefix string, v reflect.Value) {
		for i := range v.NumField() {
			f, key := v.Field(i), prefix+v.Type().Field(i).Tag.Get("mapstructure")
			if f.Kind() == reflect.Struct {
				walk(key+".", f)
				continue
			}
			if f.CanSet() {
				all = append(all, Setting{key, v.Type().Field(i).Tag.Get("help"), f})
			}
		}
	}
	walk("", reflect.ValueOf(c).Elem())
	return all
}

// ParseSeeds reads a value of cluster.seeds.
func ParseSeeds(text string) ([]string, error) {
	var seeds []string
	err := Setting{Key: "cluster.seeds", Value: reflect.ValueOf(&seeds).Elem()}.set(text, refuse)
	return seeds, err
}

// common are the settings that every command's help shows; 'muster help config' shows the others.
var common = []string{"store.dir", "log.level"}

// AddFlags defines a flag for each setting.
func AddFlags(f *pflag.FlagSet) {
	c := Default()
	for _, s := range Settings(&c) {
		switch v := s.Value.Addr().Interface().(type) {
		case *string:
			f.String(s.Flag(), *v, s.Help)
		case *bool:
			f.Bool(s.Flag(), *v, s.Help)
		case *int:
			f.Int(s.Flag(), *v, s.Help)
		case *time.Duration:
			f.Duration(s.Flag(), *v, s.Help)
		case *[]string:
			f.StringSlice(s.Flag(), *v, s.Help)
		case *Size:
			f.Var(v, s.Flag(), s.Help)
		default:
			panic(fmt.Sprintf("config: no flag for %s of type %T", s.Key, v))
		}
		f.Lookup(s.Flag()).Hidden = !slices.Contains(common, s.Key)
	}
}
