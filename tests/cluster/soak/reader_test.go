package soak

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// readerVariable makes the test binary a job's task. It holds a readRequest.
const readerVariable = "MUSTER_SOAK_READER"

type readRequest struct {
	Mount, Image string
	UID          int
	Length       time.Duration // of random reads, before every file is read
}

// runReader prints the number of bytes that it has verified, or exits with an error.
func runReader(request string) {
	var q readRequest
	err := json.Unmarshal([]byte(request), &q)
	if err == nil {
		err = errors.Join(syscall.Setgroups(nil), syscall.Setgid(q.UID), syscall.Setuid(q.UID))
	}
	var verified int
	if err == nil {
		verified, err = q.read()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Println(verified)
}

func (q readRequest) read() (verified int, err error) {
	files := slices.Concat(imageNamed(q.Image).layers()...)
	for end := time.Now().Add(q.Length); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		f := files[rand.IntN(len(files))]
		if err := q.compare(f); err != nil {
			return 0, err
		}
		verified += f.size
	}
	for _, f := range files {
		if err := q.compare(f); err != nil {
			return 0, err
		}
		verified += f.size
	}
	return verified, nil
}

// compare reads a file past the page cache.
func (q readRequest) compare(want file) error {
	f, err := os.Open(filepath.Join(q.Mount, want.path))
	if err != nil {
		return err
	}
	defer f.Close()
	if err := unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED); err != nil {
		return err
	}
	got := bytes.NewBuffer(make([]byte, 0, want.size+bytes.MinRead))
	if _, err := io.Copy(got, f); err != nil {
		return err
	}
	if !bytes.Equal(got.Bytes(), want.content()) {
		return fmt.Errorf("%s has wrong bytes", want.path)
	}
	return nil
}
