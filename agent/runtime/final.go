package runtime

import (
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// A FinalRoot is what a command has left of its container. Its files keep the image mounted until Session.Close.
type FinalRoot struct {
	Root  *os.File // without the mounts on it
	Image *os.File // without the command's changes
	// Holder is a process with the root of those that the command has left running, or 0 if there are none.
	Holder int
}

// FinalRoot requires Options.KeepRoot, and that RunSpec has returned an exit code.
func (s *Session) FinalRoot() FinalRoot {
	final := FinalRoot{Root: s.kept[0], Image: s.kept[1]}
	if s.remain {
		final.Holder = s.pid
	}
	return final
}

// writersWait is how long the processes that a command has left may go on writing to a root that is kept. Daemons never exit.
const writersWait = 30 * time.Second

func awaitWriters() {
	for deadline := time.Now().Add(writersWait); reapChildren() && time.Now().Before(deadline); {
		time.Sleep(10 * time.Millisecond)
	}
}

// cloneRoot returns the files of a FinalRoot if the options ask for them. The stage must not have changed its root yet.
func (s *stage) cloneRoot() (clones []*os.File, _ error) {
	if !s.o.KeepRoot {
		return nil, nil
	}
	if s.noOverlay {
		return nil, fmt.Errorf("%w: this kernel cannot give the container a writable root to save", ErrUnsupported)
	}
	for _, dir := range []string{s.root, s.tree} {
		fd, err := unix.OpenTree(unix.AT_FDCWD, dir, unix.OPEN_TREE_CLONE|unix.OPEN_TREE_CLOEXEC)
		if err != nil {
			return nil, fmt.Errorf("saving a container needs open_tree (Linux 5.2): %w", err)
		}
		clones = append(clones, os.NewFile(uintptr(fd), dir))
	}
	return clones, nil
}
