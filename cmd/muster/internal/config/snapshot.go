package config

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"syscall"

	"github.com/spf13/pflag"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
)

// A Snapshot is the settings that a node's agent has in effect. The agent keeps it beside its socket, where it outlasts
// the agent until the next one starts. Hooks and steps read it instead of the configuration file, which may have been
// edited since, or be invalid.
type Snapshot struct {
	Path string
	Text []byte
	// IsPrivate is set by Publish if other users cannot read the snapshot.
	IsPrivate bool
}

// snapshotFile is the format of a Snapshot. Readers ignore keys that they do not know.
type snapshotFile struct {
	Source   string              `json:"source"`   // the agent's configuration file
	Settings map[string][]string `json:"settings"` // a list's items, or else one value
}

func snapshotPath(socket string) string { return cmp.Or(socket, control.DefaultSocket) + ".settings" }

// Publish replaces the snapshot of the agent that has the settings c from file (empty: DefaultFile). Other users can
// read it if they can read the file.
func Publish(c Config, file string) (Snapshot, error) {
	f := snapshotFile{Source: cmp.Or(file, DefaultFile), Settings: map[string][]string{}}
	for _, s := range Settings(&c) {
		items, isList := s.Value.Interface().([]string)
		if !isList {
			items = []string{fmt.Sprint(s.Value.Interface())}
		}
		f.Settings[s.Key] = append([]string{}, items...)
	}
	text, err := json.Marshal(f)
	if err != nil {
		return Snapshot{}, err
	}
	mode := fs.FileMode(0o644)
	if st, err := os.Stat(f.Source); err == nil && st.Mode()&0o004 == 0 {
		mode = 0o600
	}
	path := snapshotPath(c.Agent.Socket)
	if err := replaceFile(path, text, mode); err != nil {
		return Snapshot{}, err
	}
	return Snapshot{Path: path, Text: text, IsPrivate: mode&0o004 == 0}, nil
}

// Unpublish removes an earlier agent's snapshot, if there is one.
func Unpublish(c Config) { _ = os.Remove(snapshotPath(c.Agent.Socket)) }

func replaceFile(path string, text []byte, mode fs.FileMode) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(path), ".settings-")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	_, err = f.Write(text)
	if err := errors.Join(err, f.Chmod(mode), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), path)
}

// LoadEffective is like LoadTolerant without its warnings, but if the node's agent was started with the same file, its snapshot takes the place of
// that file. Otherwise the Snapshot is empty.
func LoadEffective(file string, flags *pflag.FlagSet) (Config, Snapshot, error) {
	c, invalid := load(file, flags, ignore)
	socket := c.Agent.Socket
	if invalid != nil {
		socket = guessSocket(file, flags)
	}
	snapshot, values, ok := readSnapshot(snapshotPath(socket), cmp.Or(file, DefaultFile))
	if !ok { // agent.socket itself may have been edited
		snapshot, values, ok = readSnapshot(snapshotPath(""), cmp.Or(file, DefaultFile))
	}
	if !ok {
		return c, Snapshot{}, invalid
	}
	effective, err := override(values, file == "", flags)
	if err != nil { // a flag is invalid, or the agent is of another version
		return c, Snapshot{}, invalid
	}
	return effective, snapshot, nil
}

var socketLine = regexp.MustCompile(`(?im)^[^#\n]*\bsocket["']?\s*:\s*["']?(/[^\s"',}]*)`)

// guessSocket finds agent.socket although the file is invalid, and perhaps not even YAML.
func guessSocket(file string, flags *pflag.FlagSet) string {
	values := map[string]any{}
	text, _ := input.ReadText(cmp.Or(file, DefaultFile))
	if m := socketLine.FindSubmatch(text); m != nil {
		values["agent.socket"] = string(m[1])
	}
	c, _ := override(values, false, flags)
	return c.Agent.Socket
}

// readSnapshot returns the snapshot at path if root or this user wrote it, from the configuration file source.
func readSnapshot(path, source string) (_ Snapshot, values map[string]any, ok bool) {
	st, err := os.Lstat(path)
	if err != nil || !st.Mode().IsRegular() {
		return Snapshot{}, nil, false
	}
	if owner := int(st.Sys().(*syscall.Stat_t).Uid); owner != 0 && owner != os.Geteuid() {
		return Snapshot{}, nil, false
	}
	var f snapshotFile
	text, err := os.ReadFile(path)
	if err != nil || json.Unmarshal(text, &f) != nil || !SameFile(f.Source, source) {
		return Snapshot{}, nil, false
	}
	values = map[string]any{}
	for _, s := range Settings(new(Config)) {
		items, known := f.Settings[s.Key]
		if _, isList := s.Value.Interface().([]string); known && isList {
			values[s.Key] = items
		} else if len(items) == 1 {
			values[s.Key] = items[0]
		}
	}
	return Snapshot{Path: path, Text: text}, values, true
}

// SameFile reports whether two paths name the same configuration file. An empty path is DefaultFile.
func SameFile(a, b string) bool {
	a, b = cmp.Or(a, DefaultFile), cmp.Or(b, DefaultFile)
	first, err := os.Stat(a)
	second, err2 := os.Stat(b)
	return a == b || err == nil && err2 == nil && os.SameFile(first, second)
}
