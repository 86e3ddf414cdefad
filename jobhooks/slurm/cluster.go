package slurm

import (
	"cmp"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A Version is a version of Slurm, encoded like SLURM_VERSION_NUMBER. Zero is unknown, and treated as the oldest.
type Version uint32

// The releases that changed how hooks are configured.
const (
	release2311 Version = 23<<16 | 11<<8 // configless nodes receive Prolog and Epilog; TaskProlog runs outside muster's images
	release2405 Version = 24<<16 | 5<<8  // the prolog and epilog keys may be repeated
	release2411 Version = 24<<16 | 11<<8
	release2505 Version = 25<<16 | 5<<8
	release2511 Version = 25<<16 | 11<<8 // configless nodes receive TaskProlog
)

var reVersion = regexp.MustCompile(`\b(\d\d)\.(\d\d)\.(\d\d?)\b`)

// ParseVersion finds a version in text such as "slurm-wlm 24.11.5".
func ParseVersion(text string) (v Version) {
	if m := reVersion.FindStringSubmatch(text); m != nil {
		for _, part := range m[1:] {
			n, _ := strconv.Atoi(part)
			v = v<<8 | Version(n)
		}
	}
	return v
}

// Release is v without its maintenance number. Slurm loads only plug-ins built for its own release.
func (v Version) Release() Version { return v &^ 0xff }

func (v Version) String() string { return fmt.Sprintf("%d.%02d.%d", v>>16, v>>8&0xff, v&0xff) }

// A Cluster is a site's Slurm configuration.
type Cluster struct {
	Version   Version
	Dir       string // of slurm.conf
	Conf      string // slurm.conf with its includes
	Plugstack string // plugstack.conf with its includes
}

// Get returns a setting of slurm.conf.
func (c Cluster) Get(key string) string { return Setting([]byte(c.Conf), key) }

// Path resolves a file name of slurm.conf.
func (c Cluster) Path(name string) string {
	if filepath.IsAbs(name) {
		return name
	}
	return filepath.Join(c.Dir, name)
}

// jobHooks are the keys that PrologEpilogTimeout applies to.
var jobHooks = []string{"Prolog", "Epilog", "PrologSlurmctld", "EpilogSlurmctld"}

func (c Cluster) repeatable(key string) bool {
	return c.Version >= release2405 && slices.Contains(jobHooks, key)
}

// Programs returns the paths or patterns that Slurm runs for a hook's key.
func (c Cluster) Programs(key string) (paths []string) {
	values := Settings([]byte(c.Conf), key)
	if !c.repeatable(key) {
		values = values[max(0, len(values)-1):]
	}
	for _, v := range values {
		if v != "" {
			paths = append(paths, c.Path(v))
		}
	}
	return paths
}

// A Controller is a host of slurmctld.
type Controller struct{ Name, Addr string }

// Controllers returns the primary controller, then the backups.
func (c Cluster) Controllers() (all []Controller) {
	for _, host := range Settings([]byte(c.Conf), "SlurmctldHost") {
		name, addr, _ := strings.Cut(strings.TrimSuffix(host, ")"), "(")
		all = append(all, Controller{name, cmp.Or(addr, name)})
	}
	if name := c.Get("ControlMachine"); all == nil && name != "" {
		all = append(all, Controller{name, cmp.Or(c.Get("ControlAddr"), name)})
	}
	return all
}

// MungeSocket returns the socket that AuthInfo names, or "".
func (c Cluster) MungeSocket() string {
	for option := range strings.SplitSeq(c.Get("AuthInfo"), ",") {
		if path := strings.TrimPrefix(option, "socket="); filepath.IsAbs(path) {
			return path
		}
	}
	return ""
}

// Configless reports whether nodes may get their configuration from the controller.
func (c Cluster) Configless() bool { return hasFlag(c.Get("SlurmctldParameters"), "enable_configless") }

// plugin returns the fields of the plugstack.conf line whose file name contains name, or nil.
func (c Cluster) plugin(name string) (fields []string) {
	lines([]byte(c.Plugstack), func(line string) {
		f := strings.Fields(line)
		if len(f) > 1 && (f[0] == "optional" || f[0] == "required") && strings.Contains(filepath.Base(f[1]), name) {
			fields = f
		}
	})
	return fields
}

// Plugin returns the path of muster's plug-in, or "", and its arguments.
func (c Cluster) Plugin() (path string, args map[string]string) {
	f := c.plugin("muster")
	if f == nil {
		return "", nil
	}
	args = map[string]string{}
	for _, arg := range f[2:] {
		key, value, _ := strings.Cut(arg, "=")
		args[key] = value
	}
	return f[1], args
}

// HasPyxis reports whether pyxis is loaded.
func (c Cluster) HasPyxis() bool { return c.plugin("pyxis") != nil }

// HasShifter reports whether Shifter's plug-in is loaded. It registers --image too, and Slurm disables the later one.
func (c Cluster) HasShifter() bool { return c.plugin("shifter") != nil }

// taskPrologBreaksPyxis is true for the versions that run TaskProlog by executing slurmstepd again, which cannot work
// once pyxis has entered a container.
func (c Cluster) taskPrologBreaksPyxis() bool {
	v := c.Version
	return c.HasPyxis() && (v >= release2411 && v <= release2411+6 || v >= release2505 && v <= release2505+1)
}

// lacks returns the flags of want that the PrologFlags have neither lists nor implies.
func lacks(have, want string) (missing []string) {
	for _, implies := range []string{"Contain", "X11", "RunInJob", "ForceRequeueOnFail"} {
		if hasFlag(have, implies) {
			have += ",Alloc"
		}
	}
	return slices.DeleteFunc(strings.Split(want, ","), func(w string) bool { return hasFlag(have, w) })
}
