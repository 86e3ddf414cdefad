package cache

import (
	"cmp"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"text/tabwriter"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// A Place is a directory that the user's starts have filled.
type Place struct {
	Dir     string `json:"dir"`
	Size    int64  `json:"size"`
	Command string `json:"command"` // empties it
	// Full says that muster adds nothing in the background, because it has reached a quota there.
	Full bool `json:"full,omitempty"`
}

// FindPlaces fills in l.Places. jobRecords is the directory of the records for 'muster report'. isByFlag says that
// l.Dir is from the command line. conversions are the temporary directories of conversions.
func (l *Listing) FindPlaces(jobRecords string, isByFlag bool, conversions ...string) {
	const clean = "muster cache clean"
	l.Places = []Place{{Dir: l.Dir, Size: l.Usage.Used, Command: clean}}
	if isByFlag {
		l.Places[0].Command += " --store-dir " + quote(l.Dir)
	}
	add := func(p Place) {
		isListed := slices.ContainsFunc(l.Places, func(known Place) bool { return hostpath.ContainsReal(known.Dir, p.Dir) })
		if p.Dir == "" || isListed {
			return
		}
		p.Size = diskUsage(p.Dir)
		if p.Size > 0 {
			l.Places = append(l.Places, p)
		}
	}
	if dir, err := store.DefaultDir(); err == nil && os.Geteuid() != 0 { // from before store.dir was set
		add(Place{Dir: dir, Command: clean + " --store-dir " + quote(dir)})
	}
	for _, tmp := range []string{"/var/tmp", "/tmp"} { // the default of a job with another home directory or XDG_CACHE_HOME
		dir := fmt.Sprint(tmp, "/muster-", os.Geteuid())
		add(Place{Dir: dir, Command: clean + " --store-dir " + quote(dir)})
	}
	if home, err := os.UserHomeDir(); err == nil { // from before XDG_CACHE_HOME was set
		dir := filepath.Join(home, ".cache", "muster")
		if _, err := os.Stat(filepath.Join(dir, "blobs")); err == nil {
			add(Place{Dir: dir, Command: clean + " --store-dir " + quote(dir)})
		}
	}
	for _, c := range apptainer.FindCaches() {
		add(Place{Dir: string(c), Command: c.Program() + " cache clean", Full: c.WasFull()})
	}
	for _, c := range slices.Concat(apptainer.RememberedCaches(jobRecords), apptainer.DefaultCaches()) {
		program := "apptainer"
		if _, err := exec.LookPath(program); err != nil {
			program = "singularity" // Apptainer has this name too
		}
		variable := strings.ToUpper(program) + "_CACHEDIR=" + quote(filepath.Dir(string(c)))
		add(Place{Dir: string(c), Command: variable + " " + program + " cache clean", Full: c.WasFull()})
	}
	for _, dir := range conversions {
		add(Place{Dir: dir, Command: clean})
	}
	add(Place{Dir: string(userindex.Home()), Command: clean})
	add(Place{Dir: jobRecords, Command: "rm -r " + quote(jobRecords)})
}

var plainPath = regexp.MustCompile(`^[\w./-]*$`)

func quote(path string) string {
	if plainPath.MatchString(path) {
		return path
	}
	return "'" + strings.ReplaceAll(path, "'", `'\''`) + "'"
}

// DiskUsage returns the allocated bytes of some directories.
func DiskUsage(dirs []string) (total int64) {
	for _, dir := range dirs {
		total += diskUsage(dir)
	}
	return total
}

// diskUsage returns the allocated bytes of the readable files below dir, on its file system.
func diskUsage(dir string) (total int64) {
	var top unix.Stat_t
	if err := unix.Stat(dir, &top); err != nil {
		return 0
	}
	_ = filepath.WalkDir(hostpath.Real(dir), func(path string, e fs.DirEntry, err error) error {
		var st unix.Stat_t
		switch err = cmp.Or(err, unix.Lstat(path, &st)); {
		case err != nil:
		case e.IsDir() && st.Dev != top.Dev:
			return fs.SkipDir
		case e.Type().IsRegular():
			total += st.Blocks * 512
		}
		return nil
	})
	return total
}

func (l Listing) printPlaces(w io.Writer) {
	if len(l.Places) == 0 {
		return
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "\nPLACE\tON DISK\tTO EMPTY IT")
	for _, p := range l.Places {
		fmt.Fprintf(tw, "%s\t%s\t%s\n", p.Dir, render.Bytes(p.Size), p.Command)
	}
	_ = tw.Flush()
	for _, p := range l.Places {
		if p.Full {
			fmt.Fprintf(w, "%s has reached a quota, so jobs add nothing to it in the background for a week; once there is room, run: rm -f %s\n",
				p.Dir, quote(apptainer.Cache(p.Dir).RoomPath()))
		}
	}
}
