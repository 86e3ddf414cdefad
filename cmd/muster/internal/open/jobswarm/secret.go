package jobswarm

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/muster-hpc/muster/internal/hostpath"
)

const secretSize = 32

// Secret returns the user's secret, and creates it on first use. The nodes of a job see the same one if they share the
// home directory.
func Secret() ([]byte, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return nil, err
	}
	file := filepath.Join(dir, "muster", "job-secret")
	secret, err := readSecret(file)
	if !errors.Is(err, fs.ErrNotExist) {
		return secret, err
	}
	if err := createSecret(file); err != nil {
		return nil, err
	}
	return readSecret(file)
}

func readSecret(file string) ([]byte, error) {
	f, err := os.OpenFile(file, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if info.Mode()&0o077 != 0 || int(info.Sys().(*syscall.Stat_t).Uid) != os.Geteuid() {
		return nil, fmt.Errorf("%s is accessible to other users: delete it", file)
	}
	secret := make([]byte, secretSize)
	if _, err := io.ReadFull(f, secret); err != nil {
		return nil, fmt.Errorf("%s is damaged: delete it", file)
	}
	return secret, nil
}

// createSecret writes a random secret to a new file. It never replaces a file, so if several nodes race, the first wins, even on NFS.
func createSecret(file string) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(file), ".job-secret-")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	secret := make([]byte, secretSize)
	_, _ = rand.Read(secret) // never fails
	_, err = f.Write(secret)
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := hostpath.RenameNew(f.Name(), file); !errors.Is(err, fs.ErrExist) {
		return err
	}
	return nil
}
