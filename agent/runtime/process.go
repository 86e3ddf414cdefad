package runtime

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// A process is a Command with everything looked up in the image.
type process struct {
	Path         string // of the program, in the image
	Args         []string
	Env          []string // no name twice
	Dir          string
	UID, GID     int
	Umask        int
	Groups       []int
	Unprivileged bool // started by an ordinary user
	RemapRoot    bool // who appears as root

	SharesTerminal bool // the command has the caller's controlling terminal
	OwnSession     bool // the command is kept from that terminal, and leads a process group
	OwnTerminal    bool // that session has a second terminal
}

// DefaultPath is docker's, for images that say none.
const DefaultPath = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

// resolve builds the root, and looks up the user and the program in it.
func (s *stage) resolve(c Command) (process, error) {
	if len(c.Args) == 0 || c.Args[0] == "" {
		return process{}, &CommandError{127, "the image names no command and none was given; put a command after the image"}
	}
	s.spec.Workdir = filepath.Clean("/" + c.Dir)
	p, home, err := s.buildRoot("", nil, c.User)
	if err != nil {
		return p, err
	}
	p.Args, p.Env, p.Dir, p.Umask = c.Args, environment(c.Env, home), s.spec.Workdir, defaultUmask
	if c.HasUmask {
		p.Umask = c.Umask
	}
	p.Groups = append(p.Groups, s.spec.Drivers.Groups...)
	p.Path, err = s.find(p.Args[0], p.Dir, Getenv(p.Env, "PATH"))
	return p, err
}

func (s *stage) makeWorkdir(dir string) error {
	d, err := beneath(s.root, dir, missingDir)
	if err != nil {
		return fmt.Errorf("working directory: %w", err)
	}
	defer d.Close()
	if st, err := d.Stat(); err != nil || !st.IsDir() {
		return fmt.Errorf("working directory %s is not a directory", dir)
	}
	return nil
}

// environment lets later entries win over earlier ones and adds what every program expects.
func environment(given []string, home string) (env []string) {
	at := map[string]int{}
	for _, kv := range slices.Concat([]string{"PATH=" + DefaultPath, "HOME=" + home}, given) {
		name, _, ok := strings.Cut(kv, "=")
		if !ok || name == "" {
			continue
		}
		if i, ok := at[name]; ok {
			env[i] = kv
			continue
		}
		at[name] = len(env)
		env = append(env, kv)
	}
	return env
}

// find is the program that name means in the image: docker's rules and exit codes.
func (s *stage) find(name, dir, path string) (string, error) {
	var candidates []string
	if strings.Contains(name, "/") {
		candidates = []string{name}
	} else {
		for d := range strings.SplitSeq(path, ":") {
			candidates = append(candidates, filepath.Join(d, name))
		}
	}
	denied := ""
	for _, c := range candidates {
		if !filepath.IsAbs(c) {
			c = filepath.Join(dir, c)
		}
		f, err := beneath(s.root, c, missingFails)
		if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENOTDIR) {
			continue
		}
		if errors.Is(err, unix.ELOOP) || errors.Is(err, unix.EACCES) {
			denied = c
			continue
		}
		if err != nil {
			return "", err
		}
		st, err := f.Stat()
		_ = f.Close()
		if err != nil {
			return "", err
		}
		if st.Mode().IsRegular() && st.Mode()&0o111 != 0 {
			return c, nil
		}
		denied = c
	}
	if denied != "" {
		return "", &CommandError{126, fmt.Sprintf("%s cannot be executed: it is not a regular file with execute permission", denied)}
	}
	if strings.Contains(name, "/") {
		return "", &CommandError{127, fmt.Sprintf("%s is not in the image", name)}
	}
	text := fmt.Sprintf("%s is not in the image's PATH (%s)", name, path)
	if strings.HasPrefix(name, "-") {
		text += "; put flags before the image, because everything after it is the command"
	}
	return "", &CommandError{127, text}
}
