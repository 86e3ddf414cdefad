package runtime

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/moby/sys/user"

	"github.com/muster-hpc/muster/internal/jobenv"
)

const (
	passwdFile   = "/etc/passwd"
	groupFile    = "/etc/group"
	nsswitchFile = "/etc/nsswitch.conf"

	maxDatabase   = 64 << 20 // bytes of one of these files
	getentTimeout = 5 * time.Second
)

// An account is the caller as the host knows them.
type account struct{ Name, Group, Comment, Home, Shell string }

// callerAccount looks up the caller. It runs in the front, where name services see the real UID.
func callerAccount(ctx context.Context) account {
	a := account{Name: cmp.Or(os.Getenv("SLURM_JOB_USER"), os.Getenv("USER"), os.Getenv("LOGNAME"))}
	if f := hostEntry(ctx, passwdFile, os.Geteuid()); len(f) >= 7 {
		a = account{Name: f[0], Comment: f[4], Home: f[5], Shell: f[6]}
	} else if a.Name == "" || a.Name == "root" || strings.ContainsAny(a.Name, ":\n/ ") {
		a.Name = "user"
	}
	a.Group = a.Name
	if f := hostEntry(ctx, groupFile, os.Getegid()); f != nil {
		a.Group = f[0]
	}
	return a
}

// hostEntry finds an ID in a file of the host, or else with getent: a static program cannot load NSS modules.
func hostEntry(ctx context.Context, file string, id int) []string {
	db, _ := os.ReadFile(file)
	if f := findID(db, id); f != nil {
		return f
	}
	getent, err := exec.LookPath("getent")
	if err != nil { // a workflow engine may have cleared PATH
		getent, err = exec.LookPath(jobenv.Program("getent"))
	}
	if err != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, getentTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, getent, filepath.Base(file), strconv.Itoa(id))
	cmd.Env, cmd.WaitDelay = jobenv.For(getent, os.Environ()), time.Second
	db, _ = cmd.Output() // no output means no entry
	return findID(db, id)
}

// findID returns the fields of the first line of an account file that has the given ID, or nil.
func findID(db []byte, id int) []string {
	for line := range strings.Lines(string(db)) {
		if f := strings.Split(strings.TrimRight(line, "\r\n"), ":"); len(f) >= 3 && f[2] == strconv.Itoa(id) && line[0] != '#' {
			return f
		}
	}
	return nil
}

// isHostAccounts reports whether b puts one of the host's account files in place of the image's.
func isHostAccounts(b Bind) bool {
	return b.Source == b.Target && slices.Contains([]string{passwdFile, groupFile, nsswitchFile}, b.Target)
}

func (s *stage) hasHostAccounts() bool { return slices.ContainsFunc(s.spec.Binds, isHostAccounts) }

// readDatabase reads an account file of a root file system. A missing file is empty.
func readDatabase(root, file string) ([]byte, error) {
	db, err := readBeneath(root, file, maxDatabase)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if len(db) > 0 && db[len(db)-1] != '\n' {
		db = append(db, '\n')
	}
	return db, err
}

// callerHome is the caller's home directory if the container has it, and otherwise /.
func (s *stage) callerHome() string {
	if home := cmp.Or(os.Getenv("HOME"), s.caller.Home); filepath.IsAbs(home) && !strings.ContainsAny(home, ":\n") {
		if f, err := beneath(s.root, home, missingFails); err == nil {
			_ = f.Close()
			return home
		}
	}
	return "/"
}

// addCaller gives the caller's IDs their names in the container, since many programs fail without them. The image
// cannot reach the host's directory service, because it lacks the NSS modules.
func (s *stage) addCaller() error {
	a := s.caller
	if !s.hasHostAccounts() || a.Home == "" {
		a.Home, a.Shell = s.callerHome(), "/bin/sh"
	}
	if s.hasHostAccounts() {
		conf, _ := readDatabase(s.root, nsswitchFile)
		if changed := withFilesService(conf); !bytes.Equal(changed, conf) {
			_ = s.replaceFile(nsswitchFile, changed)
		}
	}
	return errors.Join(
		s.addEntry(passwdFile, a.Name, s.uid, fmt.Sprintf("%d:%s:%s:%s", s.gid, a.Comment, a.Home, a.Shell)),
		s.addEntry(groupFile, a.Group, s.gid, ""))
}

// addEntry makes id resolve to name. It goes first if the image uses the ID for another name, as is common for 1000.
func (s *stage) addEntry(file, name string, id int, rest string) error {
	db, err := readDatabase(s.root, file)
	if err != nil {
		return err
	}
	line := fmt.Appendf(nil, "%s:x:%d:%s\n", name, id, rest)
	switch known := findID(db, id); {
	case known == nil:
		db = append(db, line...)
	case known[0] != name:
		db = append(line, db...)
	default:
		return nil
	}
	_ = s.replaceFile(file, db) // if the file cannot be created, the command runs without a name
	return nil
}

// withFilesService returns an nsswitch.conf that looks for users and groups in files.
func withFilesService(conf []byte) (out []byte) {
	for line := range strings.Lines(string(conf)) {
		db, services, _ := strings.Cut(line, ":")
		active, _, _ := strings.Cut(services, "#")
		if db = strings.TrimSpace(db); (db == "passwd" || db == "group") && !slices.Contains(strings.Fields(active), "files") {
			line = db + ": files " + services
		}
		out = append(out, line...)
	}
	return out
}

// restoreImageAccounts puts the image's accounts before the host's, so that the image's USER keeps its meaning.
func (s *stage) restoreImageAccounts() error {
	for _, file := range []string{passwdFile, groupFile} {
		image, err := readDatabase(s.tree, file)
		if err != nil {
			return err
		}
		host, err := readDatabase(s.root, file)
		if err != nil {
			return err
		}
		if err := s.replaceFile(file, append(image, host...)); err != nil {
			return err
		}
	}
	return nil
}

// callerIdentity is identity for an ordinary user, who can only run commands as themselves.
func (s *stage) callerIdentity(who string, p *process) (home string, err error) {
	p.UID, p.GID, p.Unprivileged = s.uid, s.gid, true
	name, group, _ := strings.Cut(who, ":")
	if !slices.Contains([]string{"", strconv.Itoa(s.uid), s.caller.Name}, name) ||
		!slices.Contains([]string{"", strconv.Itoa(s.gid), s.caller.Group}, group) {
		return "", fmt.Errorf("%w: --user %s: without root, a command can only run as its caller (%s), or appear as root with --user 0",
			ErrUnsupported, who, s.caller.Name)
	}
	return s.callerHome(), s.addCaller()
}

// identity sets who p runs as, and returns the home directory.
func (s *stage) identity(who string, p *process) (home string, err error) {
	if s.spec.RemapRoot {
		p.UID, p.GID, p.Unprivileged, p.RemapRoot = s.uid, s.gid, true, true
		s.configureApt()
		return "/root", nil // the image's own account
	}
	if s.user {
		return s.callerIdentity(who, p)
	}
	if who == "" || who == "0" || who == "root" {
		return "/root", nil // the same in every image: nothing to read, nothing to fetch
	}
	if s.hasHostAccounts() {
		if err := s.restoreImageAccounts(); err != nil {
			return "", err
		}
	}
	passwd, passwdErr := readDatabase(s.root, passwdFile)
	groups, groupErr := readDatabase(s.root, groupFile)
	if err := cmp.Or(passwdErr, groupErr); err != nil {
		return "", err
	}
	u, err := user.GetExecUser(who, &user.ExecUser{Home: "/"}, bytes.NewReader(passwd), bytes.NewReader(groups))
	switch name, group, _ := strings.Cut(who, ":"); {
	case errors.Is(err, user.ErrNoPasswdEntries):
		return "", fmt.Errorf("user %q is not in the image's /etc/passwd", name)
	case errors.Is(err, user.ErrNoGroupEntries):
		return "", fmt.Errorf("group %q is not in the image's /etc/group", group)
	case err != nil:
		return "", err
	}
	p.UID, p.GID, p.Groups = u.Uid, u.Gid, u.Sgids
	return u.Home, nil
}
