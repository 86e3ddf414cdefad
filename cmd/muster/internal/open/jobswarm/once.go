package jobswarm

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/muster-hpc/muster/internal/await"
)

const (
	// answerTTL bounds an answer, because a shell can keep a job's variables long after the job has ended.
	answerTTL = time.Hour
	// refusalTTL bounds an answer that is not empty, so that a job outlasts a transient failure.
	refusalTTL = time.Minute

	answerPrefix = "answer: " // a link cannot be empty
)

// Once has the first task of a job call ask, and gives its answer to the others until it expires.
// A task asks by itself outside a job, if the home directory is read-only, or if there is no answer after patience.
// If ctx has ended, the answer means nothing.
func Once(ctx context.Context, job, subject string, patience time.Duration, ask func() string) string {
	claim, err := jobFile(job, subject, ".asked")
	if err != nil || job == "" {
		return ask()
	}
	result := claim + "-answer"
	if err := removeExpired(claim, result); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return ask()
	}
	waiting, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	err = createLink(claim, "asked")
	for errors.Is(err, fs.ErrExist) && waiting.Err() == nil {
		answer, found := strings.CutPrefix(awaitLink(waiting, claim, result), answerPrefix)
		if found {
			return answer
		}
		err = createLink(claim, "asked") // one of the waiting tasks takes over a withdrawn claim
	}
	hasClaim := err == nil
	var answer string
	if ctx.Err() == nil {
		answer = ask()
	}
	switch {
	case ctx.Err() == nil:
		_ = createLink(result, answerPrefix+answer)
	case hasClaim:
		_ = os.Remove(claim)
	}
	return answer
}

// removeExpired withdraws an old answer and its claim. Of several tasks, only the one that has removed the answer removes the claim.
func removeExpired(claim, result string) error {
	info, err := os.Lstat(result)
	if err != nil {
		return err
	}
	ttl := answerTTL
	if text, _ := os.Readlink(result); text != answerPrefix {
		ttl = refusalTTL
	}
	if time.Since(info.ModTime()) < ttl {
		return nil
	}
	if err := os.Remove(result); err != nil {
		return err
	}
	return os.Remove(claim)
}

// awaitLink returns the text of a link, or "" once ctx has ended or the claim is withdrawn.
func awaitLink(ctx context.Context, claim, link string) string {
	for wait := 20 * time.Millisecond; ctx.Err() == nil; wait = min(wait*3/2, time.Second) {
		if dir, err := os.Open(filepath.Dir(link)); err == nil { // makes NFS forget that the link was missing
			_ = dir.Close()
		}
		text, err := os.Readlink(link)
		if err == nil {
			return text
		}
		_ = await.Sleep(ctx, wait)
		if _, err := os.Lstat(claim); err != nil {
			break
		}
	}
	return ""
}
