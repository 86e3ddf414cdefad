package jobspec

import (
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// fluxSwitches are the options of Flux's submission commands that take no value.
var fluxSwitches = strings.Fields(`bg debug debug-emulate dry dry-run exclusive help jps label-io list-plugins progress quiet
	shuffle unbuffered verbose wait watch wrap`)

const fluxShortSwitches = "luvx"

var fluxLongNames = map[byte]string{'N': "nodes", 'n': "ntasks", 't': "time-limit", 'o': "setopt", 'S': "setattr", 'c': "cores-per-task"}

// These are the two places for muster's options among the attributes of a jobspec. The second overrides the first.
const (
	musterAttributes   = "system.muster"
	musterShellOptions = "system.shell.options.muster"
)

// usedAttributes are the attributes of a jobspec that matter for an estimate.
var usedAttributes = []string{
	"system.duration", musterAttributes + ".image", musterAttributes + ".mount", musterShellOptions + ".image", musterShellOptions + ".mount",
}

// fluxOptions are the options of flux run, submit, bulksubmit, batch or alloc.
type fluxOptions struct {
	named options
	// setopt and setattr hold the values that --setopt and --setattr have assigned to the keys in usedAttributes.
	setopt, setattr map[string]string
}

func newFluxOptions() fluxOptions {
	return fluxOptions{options{}, map[string]string{}, map[string]string{}}
}

// read consumes leading options and returns the command that follows.
func (f fluxOptions) read(words []string) []string {
	for len(words) > 0 && len(words[0]) > 1 && (words[0][0] == '-' || isUnknown(words[0])) {
		word := words[0]
		words = words[1:]
		if word == "--" {
			break
		}
		if isUnknown(word) {
			f.named[unknownOption] = word
			continue
		}
		name, value, complete := strings.Cut(word[2:], "=")
		if word[1] != '-' {
			short := strings.TrimLeft(word[1:], fluxShortSwitches)
			if short == "" {
				continue
			}
			name, value, complete = fluxLongNames[short[0]], strings.TrimPrefix(short[1:], "="), len(short) > 1
		}
		if !complete && !slices.Contains(fluxSwitches, name) && len(words) > 0 && !strings.HasPrefix(words[0], "-") {
			value, words = words[0], words[1:]
		}
		f.set(name, value)
	}
	return words
}

func (f fluxOptions) set(name, value string) {
	switch name {
	case "setopt", "setattr":
		f.assign(name, value)
	case "nslots":
		f.named["ntasks"] = value
	case "cores-per-task", "cores-per-slot":
		f.named["cpus-per-task"] = value
	case "cwd":
		f.named["chdir"] = value
	case "bcc":
		f.named["cc"] = value
	default:
		f.named[name] = value
	}
}

// assign reads the argument of --setopt or --setattr. That is KEY=TEXT, KEY=JSON, or ^KEY=FILE for JSON in a file.
func (f fluxOptions) assign(option, argument string) {
	key, text, _ := strings.Cut(argument, "=")
	key, inFile := strings.CutPrefix(key, "^")
	if isUnknown(key) {
		f.named[unknownOption] = key
	}
	attributes := f.setattr
	switch root, rest, dotted := strings.Cut(key, "."); {
	case option == "setopt":
		attributes, key = f.setopt, "system.shell.options."+key
	case dotted && (root == "" || root == "attributes"):
		key = rest
	case !dotted || root != "system" && root != "user":
		key = "system." + key
	}
	for _, name := range usedAttributes {
		below, isAffected := strings.CutPrefix(name+".", key+".")
		if !isAffected {
			continue
		}
		value, found := jsonMember(text, strings.FieldsFunc(below, func(r rune) bool { return r == '.' }))
		switch {
		case inFile || !found && isUnknown(text):
			attributes[name] = unknown
		case found:
			attributes[name] = value
		default:
			// The option replaces a parent of this attribute with a value that lacks the attribute, so delete the old value.
			delete(attributes, name)
		}
	}
}

// jsonMember returns the value at a path of keys in a JSON text. A text that is not JSON counts as a string.
func jsonMember(text string, keys []string) (value string, found bool) {
	for _, key := range keys {
		var object map[string]json.RawMessage
		if json.Unmarshal([]byte(text), &object) != nil || object[key] == nil {
			return "", false
		}
		text = string(object[key])
	}
	if json.Unmarshal([]byte(text), &value) != nil {
		return text, true
	}
	return value, true
}

// has reports whether one of the named options was given.
func (f fluxOptions) has(names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool {
		_, given := f.named[name]
		return given
	})
}

// options returns the options under the names that they have in Slurm.
func (f fluxOptions) options() options {
	o := options{}
	for _, name := range []string{"nodes", "ntasks", "cpus-per-task", "time", "time-limit", "chdir", unknownOption} {
		if f.has(name) {
			o[name] = f.named[name]
		}
	}
	attributes := maps.Clone(f.setopt)
	maps.Copy(attributes, f.setattr) // Flux applies --setattr last, regardless of the order of the options.
	for _, parent := range []string{musterAttributes, musterShellOptions} {
		for key, name := range map[string]string{".image": "image", ".mount": "image-mount"} {
			if value, ok := attributes[parent+key]; ok {
				o[name] = value
			}
		}
	}
	if _, err := strconv.ParseFloat(attributes["system.duration"], 64); err == nil {
		o["time-limit"] = attributes["system.duration"] + "s"
	}
	return o
}

// copies returns the number of jobs that --cc asks for, or maxNodes if that is not known.
func (f fluxOptions) copies() (n int) {
	if !f.has("cc") {
		return 1
	}
	for ids := range strings.SplitSeq(strings.Trim(f.named["cc"], "[]"), ",") {
		ends := strings.Split(ids, "-")
		first, firstErr := strconv.Atoi(ends[0])
		last, lastErr := strconv.Atoi(ends[len(ends)-1])
		if firstErr != nil || lastErr != nil || last < first || last-first >= maxNodes-n {
			return maxNodes
		}
		n += last - first + 1
	}
	return n
}
