// Package sitepolicy asks the site's command, policy.command, whether a user may run an image.
package sitepolicy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/internal/errtext"
)

// Timeout is how long the command may take.
const Timeout = 30 * time.Second

const maxReason = 300 // bytes

// ErrRefused is final: no caller may get the image by other means.
var ErrRefused = errors.New("refused by the site's policy.command")

// IsRefusal also recognizes ErrRefused from another process, which only passes on its text.
func IsRefusal(err error) bool {
	return err != nil && strings.Contains(err.Error(), ErrRefused.Error())
}

const noAnswer = "did not answer"

// IsFailure reports whether an image was refused because the command did not work.
func IsFailure(err error) bool { return IsRefusal(err) && strings.Contains(err.Error(), noAnswer) }

// A Question is what the command gets as its arguments. An image that is not from a registry has no digests.
type Question struct {
	Name     string // the repository, or a path or URL
	Digest   string // that the image's name leads to
	UID      uint32
	Manifest string // differs from Digest in an image for several platforms
}

// About returns the question whether a user may run an image.
func About(img origin.Image, uid uint32) Question {
	if img.Ref.Registry == "" || img.Ref.IsFile() {
		return Question{Name: cmp.Or(img.Ref.File, img.Ref.Layout, img.Ref.URL), UID: uid}
	}
	return Question{Name: img.Ref.Name(), Digest: string(cmp.Or(img.IndexDigest, img.Digest)), UID: uid, Manifest: string(img.Digest)}
}

// Ask returns the reason for which command refuses the image, or "". Without a command, every image may run.
func (q Question) Ask(ctx context.Context, command string) (reason string) {
	if command == "" {
		return ""
	}
	if q.mayLeadElsewhere() {
		return `name it without ".", ".." or empty parts`
	}
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	name, err := withoutDotDot(q.Name)
	if err != nil {
		return fmt.Sprintf(`name it without "..": %v`, err)
	}
	var output tail
	cmd := exec.CommandContext(ctx, command, name, q.Digest, strconv.FormatUint(uint64(q.UID), 10), q.Manifest)
	cmd.Dir, cmd.Stdout, cmd.Stderr, cmd.WaitDelay = "/", &output, &output, time.Second
	cmd.Env = environment()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	err = cmd.Run()
	host, _ := os.Hostname() // often not a node of the job
	switch {
	case err == nil, errors.Is(err, exec.ErrWaitDelay): // it has left a helper, such as gpg-agent
		return ""
	case ctx.Err() != nil:
		return fmt.Sprintf("%s on %s %s within %v", command, host, noAnswer, Timeout)
	case slices.Contains([]int{-1, 126, 127}, cmd.ProcessState.ExitCode()): // it was killed, or it or its verifier cannot be executed
		return fmt.Sprintf("%s on %s %s: %s", command, host, noAnswer, cmp.Or(output.lastLine(), err.Error()))
	}
	return cmp.Or(output.lastLine(), err.Error())
}

// Check returns an error if the command or its interpreter is missing. It does not run them.
func Check(command string) error {
	path, err := exec.LookPath(command)
	if err != nil {
		return err
	}
	f, err := os.Open(path)
	if err != nil {
		return nil // a binary need not be readable
	}
	defer f.Close()
	head, _ := io.ReadAll(io.LimitReader(f, 256)) // as much as the kernel reads
	line, isScript := strings.CutPrefix(string(head), "#!")
	line, _, _ = strings.Cut(line, "\n")
	words := strings.Fields(line)
	if !isScript && !strings.HasPrefix(line, "\x7fELF") {
		return fmt.Errorf("%s has no #! line", path)
	}
	if isScript && strings.HasSuffix(line, "\r") { // the kernel keeps it
		return fmt.Errorf("%s has CRLF line ends", path)
	}
	if isScript && len(words) > 0 {
		_, err = exec.LookPath(words[0])
	}
	return err
}

// mayLeadElsewhere reports whether a server may take a repository or a URL for another than its text suggests, as with site/../other.
func (q Question) mayLeadElsewhere() bool {
	_, location, isURL := strings.Cut(q.Name, "://")
	switch {
	case filepath.IsAbs(q.Name), !isURL && q.Digest == "":
		return false
	case !isURL:
		location = strings.Replace(q.Name, "#", "/", 1) // as in harbor#team/app
	}
	location, _, _ = strings.Cut(location, "?")
	location, err := url.PathUnescape(location)
	isIrregular := func(part string) bool { return part == "" || part == "." || strings.HasPrefix(part, "..") }
	return err != nil || slices.ContainsFunc(strings.Split(strings.ReplaceAll(location, `\`, "/"), "/")[1:], isIrregular)
}

// withoutDotDot keeps a path from beginning with a directory that its file is not in.
func withoutDotDot(name string) (string, error) {
	i := strings.LastIndex(name+"/", "/../")
	if !filepath.IsAbs(name) || i < 0 {
		return name, nil
	}
	dir, rest := name[:i+len("/..")], name[i+len("/.."):]
	resolved, err := filepath.EvalSymlinks(dir) // root may be unable to enter it
	return filepath.Join(resolved, rest), err
}

// environment leaves out the job's variables, so that the answer does not depend on the user's modules or credentials.
func environment() []string {
	env := []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
	for _, entry := range os.Environ() {
		name, _, _ := strings.Cut(strings.ToUpper(entry), "=")
		if name == "HOME" || name == "TMPDIR" || strings.HasPrefix(name, "SSL_CERT_") || strings.HasSuffix(name, "_PROXY") {
			env = append(env, entry)
		}
	}
	return env
}

// Verdict returns the error for a result of Ask. If ctx has ended, a refusal says nothing about the image.
func (q Question) Verdict(ctx context.Context, reason string) error {
	if reason == "" || ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return fmt.Errorf("%s is %w: %s; use another image, or ask an administrator", q.Name, ErrRefused, errtext.Cause(reason))
}

// A tail keeps the end of what is written to it.
type tail struct{ text []byte }

func (t *tail) Write(p []byte) (int, error) {
	t.text = append(t.text[max(0, len(t.text)-4096):], p...)
	return len(p), nil
}

func (t *tail) lastLine() string {
	text := strings.TrimSpace(strings.ReplaceAll(string(t.text), "\x00", ""))
	line := text[strings.LastIndexByte(text, '\n')+1:]
	return strings.ToValidUTF8(line[:min(len(line), maxReason)], "")
}
