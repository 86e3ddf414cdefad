// Package apptainer knows the files of Apptainer and SingularityCE: their configuration, their cache and SIFs.
package apptainer

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/pelletier/go-toml/v2"
)

// A Site is how the real program is installed.
type Site struct {
	Singularity bool   // it is SingularityCE or its predecessor, and not Apptainer under that name
	Release     int    // 100 times the major version plus the minor one; 0 if unknown
	Setuid      bool   // it starts containers with its setuid helper by default
	OCIMode     bool   // its images have another format
	Restricted  string // the setting that limits which images may run, if any
	Limits      Limits
	Binds       BindRules
}

// Limits are what a site allows for converting an image. Zero is no limit.
type Limits struct {
	Cores  int
	Memory int64 // bytes
}

// ReadSite reads the configuration files named in the output of "buildcfg". The configFile function returns the file that the user
// has chosen in place of the main one, or "". It receives a Site in which only Singularity and Release are set.
func ReadSite(buildcfg string, configFile func(Site) string) (Site, error) {
	build := settings(buildcfg)
	either := func(name string) string { return cmp.Or(build["apptainer_"+name], build["singularity_"+name]) }
	s := Site{Singularity: build["apptainer_conf_file"] == "", Release: parseRelease(build["package_version"])}
	text, err := os.ReadFile(cmp.Or(configFile(s), either("conf_file")))
	if err != nil {
		return Site{}, err
	}
	conf := settings(string(text))
	s.Setuid = either("suid_install") != "0" && !isOff(conf["allow setuid"])
	s.OCIMode, s.Binds = conf["oci mode"] == "yes", parseBindRules(string(text))
	if s.Limits, err = parseLimits(conf["mksquashfs procs"], conf["mksquashfs mem"]); err != nil {
		return s, err
	}
	for key, value := range conf {
		if strings.HasPrefix(key, "limit container ") || strings.HasPrefix(key, "allow container ") && isOff(value) {
			s.Restricted = key
		}
	}
	text, err = os.ReadFile(filepath.Join(either("confdir"), "ecl.toml"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return s, err
	}
	var ecl struct{ Activated bool }
	if err := toml.Unmarshal(text, &ecl); err != nil {
		return s, fmt.Errorf("ecl.toml: %w", err)
	}
	if ecl.Activated {
		s.Restricted = "the execution control list"
	}
	return s, nil
}

// Variables returns the names under which the program reads an environment variable, in order of precedence.
func (s Site) Variables(key string) []string {
	if s.Singularity {
		return []string{"SINGULARITY_" + key}
	}
	return []string{"APPTAINER_" + key, "SINGULARITY_" + key}
}

// Getenv returns the first value of Variables that is not empty.
func (s Site) Getenv(key string) (value string) {
	for _, name := range s.Variables(key) {
		value = cmp.Or(value, os.Getenv(name))
	}
	return value
}

func parseRelease(version string) int {
	var major, minor uint8
	if _, err := fmt.Sscanf(version, "%d.%d", &major, &minor); err != nil {
		return 0
	}
	return 100*int(major) + int(minor)
}

func parseLimits(procs, mem string) (Limits, error) {
	cores, err := strconv.ParseUint(cmp.Or(procs, "0"), 10, 16)
	if err != nil {
		return Limits{}, fmt.Errorf("mksquashfs procs: %w", err)
	}
	mem = strings.ToUpper(cmp.Or(mem, "0"))
	shift := 10 * (strings.IndexByte("KMG", mem[len(mem)-1]) + 1)
	if shift > 0 {
		mem = mem[:len(mem)-1]
	}
	size, err := strconv.ParseUint(mem, 10, 63-shift)
	if err != nil {
		return Limits{}, fmt.Errorf("mksquashfs mem: %w", err)
	}
	return Limits{int(cores), int64(size) << shift}, nil
}

func isOff(value string) bool { return value != "" && value != "yes" }

// BindRules are a site's settings for bind mounts.
type BindRules struct {
	Paths      []string // the values of every "bind path"
	Restricted bool     // users get no bind mounts, or none on a path that the image lacks
}

// parseBindRules reads the text of a configuration file.
func parseBindRules(text string) BindRules {
	conf := settings(text)
	r := BindRules{Restricted: isOff(conf["user bind control"]) || conf["enable overlay"] == "no" && conf["enable underlay"] == "no"}
	for key, value := range directives(text) {
		if key == "bind path" {
			r.Paths = append(r.Paths, value)
		}
	}
	return r
}

// settings returns the last of the directives for each key.
func settings(text string) map[string]string { return maps.Collect(directives(text)) }

// directives parses lines of KEY = VALUE, and leaves out empty values. Keys are in lower case, with single spaces.
func directives(text string) iter.Seq2[string, string] {
	return func(yield func(key, value string) bool) {
		for line := range strings.Lines(strings.TrimPrefix(text, "\ufeff")) {
			key, value, _ := strings.Cut(line, "=")
			key, value = strings.ToLower(strings.Join(strings.Fields(key), " ")), strings.TrimSpace(value)
			if value != "" && !strings.HasPrefix(key, "#") && !yield(key, value) {
				return
			}
		}
	}
}
