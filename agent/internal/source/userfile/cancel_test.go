package userfile

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// openBelow counts the descriptors of this process that refer to dir or to something in it.
func openBelow(dir string) (n int) {
	descriptors, _ := filepath.Glob("/proc/self/fd/*")
	for _, fd := range descriptors {
		if target, _ := os.Readlink(fd); strings.HasPrefix(target, dir) {
			n++
		}
	}
	return n
}

func TestCancellingAtAnyMomentIsSafe(t *testing.T) {
	top := t.TempDir()
	check(t, os.WriteFile(top+"/file", []byte("one"), 0o644))
	for i := range 1500 {
		check(t, os.Link(top+"/file", fmt.Sprint(top, "/", i)))
	}
	use := func(ctx context.Context) error {
		f, err := Open(ctx, top+"/file", nil)
		if err != nil {
			return err
		}
		defer f.Close()
		if _, err := f.Read(ctx, make([]byte, 3), 0); err != nil {
			return err
		}
		d, err := OpenDir(ctx, top, nil)
		if err != nil {
			return err
		}
		defer d.Close()
		_, _, err = d.ReadDir(ctx, ".", 2000)
		return err
	}
	check(t, use(t.Context()))
	for i := range 300 {
		ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i)*5*time.Microsecond)
		if err := use(ctx); err != nil && !errors.Is(err, context.DeadlineExceeded) {
			t.Error(err)
		}
		cancel()
	}
	for deadline := time.Now().Add(time.Minute); openBelow(top) > 0; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%d files are still open", openBelow(top))
		}
	}
}

func TestPanicFailsOneCall(t *testing.T) {
	w := newWorkers(t.Context(), nil)
	defer w.stop()
	if err := w.call(t.Context(), func() error { panic("fault") }); err == nil {
		t.Error("no error")
	}
	check(t, w.call(t.Context(), func() error { return nil }))
}
