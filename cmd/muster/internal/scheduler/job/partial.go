package job

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/account"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/save"
)

const removeTimeout = 10 * time.Second

// removePartialSaves deletes the incomplete saved containers to which killed steps have left links of the same name in dir.
// It does so as their user, who chose
// the paths, and whose directories may deny access to root.
func removePartialSaves(dir string, uid uint32) error {
	links, _ := filepath.Glob(filepath.Join(dir, save.PartialPrefix+"*"))
	var files []string
	for _, link := range links {
		if file, _ := os.Readlink(link); filepath.Base(file) == filepath.Base(link) {
			files = append(files, file)
		}
	}
	if files == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), removeTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "/bin/rm", append([]string{"-f", "--"}, files...)...)
	cmd.Dir, cmd.Env = "/", []string{}
	if os.Geteuid() != int(uid) {
		who, _ := account.Of(ctx, uid)
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uid, Gid: who.GID, Groups: groupsOf(ctx, who.Name)}}
	}
	done := make(chan error, 1)
	go func() { done <- cmd.Run() }()
	var err error
	select {
	case err = <-done:
	case <-ctx.Done(): // a file system that hangs must not hold up the epilog
		err = ctx.Err()
	}
	if err != nil {
		return fmt.Errorf("removing partly saved containers: %w", err)
	}
	return nil
}
