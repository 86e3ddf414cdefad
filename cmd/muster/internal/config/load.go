package config

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"github.com/spf13/viper"

	"github.com/agnivade/levenshtein"

	"github.com/muster-hpc/muster/cmd/muster/internal/input"
)

// Load reads file (DefaultFile if empty and there), then variables, then flags.
func Load(file string, flags *pflag.FlagSet) (Config, error) {
	c := Default()
	all := Settings(&c)
	v := viper.New()
	v.SetConfigType("yaml")
	optional := file == ""
	if optional {
		file = DefaultFile
	}
	if text, err := input.ReadText(file); err == nil {
		if err := v.ReadConfig(bytes.NewReader(text)); err != nil {
			return c, fmt.Errorf("configuration %s: %w", file, err)
		}
	} else if !optional || !errors.Is(err, fs.ErrNotExist) {
		return c, fmt.Errorf("configuration: %w", err)
	}
	// Only the file's keys are there so far.
	if optional && os.Geteuid() != 0 {
		var err error
		if v, err = withoutStore(v); err != nil {
			return c, fmt.Errorf("configuration %s: %w", file, err)
		}
	}
	known := make([]string, len(all))
	for i, s := range all {
		known[i] = s.Key
	}
	for _, k := range v.AllKeys() {
		section := slices.ContainsFunc(known, func(key string) bool { return strings.HasPrefix(key, k+".") })
		if section && v.Get(k) != nil {
			return c, fmt.Errorf("configuration %s: %q is a section and takes keys, not a value", file, k)
		}
		if !section && !slices.Contains(known, k) {
			return c, fmt.Errorf("configuration %s: unknown key %q; the nearest known one is %q", file, k, nearest(k, known))
		}
	}
	for _, s := range all {
		if err := v.BindEnv(s.Key, s.Variable()); err != nil {
			return c, err
		}
		if flags != nil {
			if f := flags.Lookup(s.Flag()); f != nil && f.Changed {
				// As text, so that a flag, a variable and the file are read by the same rules.
				v.Set(s.Key, f.Value.String())
				if list, ok := f.Value.(pflag.SliceValue); ok {
					v.Set(s.Key, list.GetSlice())
				}
			}
		}
		if err := s.set(v.Get(s.Key)); err != nil {
			return c, fmt.Errorf("configuration: %s: %w", s.Key, err)
		}
	}
	return c, c.check()
}

// withoutStore is the host's configuration for a user: the store in it is the agent's, and he has one of his own.
func withoutStore(v *viper.Viper) (*viper.Viper, error) {
	all := v.AllSettings()
	if s, ok := all["store"].(map[string]any); ok {
		delete(s, "dir")
		delete(s, "quota")
	}
	own := viper.New()
	return own, own.MergeConfigMap(all)
}

// nearest is the known key with the smallest edit distance from key. A key named without its group
// (quota for store.quota) is near too.
func nearest(key string, known []string) string {
	best, least := "", math.MaxInt
	for _, k := range known {
		d := levenshtein.ComputeDistance(key, k)
		if _, leaf, ok := strings.Cut(k, "."); ok {
			d = min(d, levenshtein.ComputeDistance(key, leaf)+1)
		}
		if d < least {
			best, least = k, d
		}
	}
	return best
}
