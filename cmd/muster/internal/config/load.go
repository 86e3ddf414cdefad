package config

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"reflect"

	"github.com/spf13/pflag"
	"github.com/spf13/viper"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
)

// Load reads file (DefaultFile if empty and there), then variables, then flags. It refuses every mistake.
func Load(file string, flags *pflag.FlagSet) (Config, error) { return load(file, flags, refuse) }

// LoadTolerant is like Load, but returns as warnings the mistakes that only keep an entry from having an effect. A node's
// file is read by every command, so such an entry must not stop any.
func LoadTolerant(file string, flags *pflag.FlagSet) (c Config, warnings []error, err error) {
	c, err = load(file, flags, func(mistake error) error {
		warnings = append(warnings, mistake)
		return nil
	})
	return c, warnings, err
}

// readFile returns the settings of a file (empty: DefaultFile, if there is one).
func readFile(file string, tolerate tolerance) (map[string]any, error) {
	path := cmp.Or(file, DefaultFile)
	if _, err := os.Lstat(path); file == "" && errors.Is(err, fs.ErrNotExist) {
		return map[string]any{}, nil
	}
	text, err := input.ReadText(path)
	if err != nil {
		return nil, fmt.Errorf("configuration: %w", err)
	}
	inFile := func(err error) error { return fmt.Errorf("configuration %s: %w", path, err) }
	values, err := parseFile(text, tolerate.within(inFile))
	if err != nil {
		return nil, inFile(err)
	}
	return values, nil
}

func load(file string, flags *pflag.FlagSet, tolerate tolerance) (Config, error) {
	values, err := readFile(file, tolerate)
	if err != nil {
		return Default(), err
	}
	c, err := apply(values, file == "", flags, tolerate)
	if err != nil {
		return c, err
	}
	for _, mistake := range c.mistakes() {
		if err := tolerate(mistake); err != nil {
			return c, err
		}
	}
	return c, nil
}

// override is apply for values that an agent has accepted.
func override(values map[string]any, nodeFile bool, flags *pflag.FlagSet) (Config, error) {
	return apply(values, nodeFile, flags, ignore)
}

// apply applies the values of a file to the defaults, then variables, then flags. If the file is the node's, users keep
// their own cache.
func apply(values map[string]any, nodeFile bool, flags *pflag.FlagSet, tolerate tolerance) (Config, error) {
	c := Default()
	v := viper.New()
	err := v.MergeConfigMap(values)
	if err == nil && nodeFile && os.Geteuid() != 0 {
		v, err = withoutStore(v)
	}
	if err != nil {
		return c, fmt.Errorf("configuration: %w", err)
	}
	for _, s := range Settings(&c) {
		if err := v.BindEnv(s.Key, s.Variable()); err != nil {
			return c, err
		}
		if f := changedFlag(flags, s.Flag()); f != nil {
			// As text, so that a flag, a variable and the file are read by the same rules.
			v.Set(s.Key, f.Value.String())
			if list, ok := f.Value.(pflag.SliceValue); ok {
				v.Set(s.Key, list.GetSlice())
			}
		}
		named := func(err error) error { return fmt.Errorf("configuration: %s: %w", s.Key, err) }
		value, check := v.Get(s.Key), tolerate.within(named)
		if reflect.DeepEqual(value, values[s.Key]) { // parseFile has reported it, with its line
			check = ignore
		}
		if err := s.set(value, check); err != nil {
			return c, named(err)
		}
	}
	if command, _ := values["policy.command"].(string); command != "" { // no variable or flag replaces it
		c.Policy.Command = command
	}
	return c, c.check()
}

// changedFlag returns a flag if it was given. flags may be nil.
func changedFlag(flags *pflag.FlagSet, name string) *pflag.Flag {
	if flags == nil || !flags.Changed(name) {
		return nil
	}
	return flags.Lookup(name)
}

// withoutStore removes the agent's cache from the node's configuration: users have their own.
func withoutStore(v *viper.Viper) (*viper.Viper, error) {
	all := v.AllSettings()
	if s, ok := all["store"].(map[string]any); ok {
		delete(s, "dir")
		delete(s, "quota")
	}
	own := viper.New()
	return own, own.MergeConfigMap(all)
}
