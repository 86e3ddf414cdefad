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

// Once has the first task of a job call ask, and gives its answer to the others. A task asks by itself outside a job, if the home
// directory is read-only, or if there is no answer after patience. If ctx has ended, the answer means nothing.
func Once(ctx context.Context, job, subject string, patience time.Duration, ask func() string) string {
	claim, err := jobFile(job, subject, ".asked")
	if err != nil || job == "" {
		return ask()
	}
	const prefix = "answer: " // a link cannot be empty
	result := claim + "-answer"
	err = createLink(claim, "asked")
	if errors.Is(err, fs.ErrExist) {
		answer, found := strings.CutPrefix(awaitLink(ctx, claim, result, patience), prefix)
		if found || ctx.Err() != nil { // the claim is another task's, and must stay
			return answer
		}
	}
	answer := ask()
	if ctx.Err() != nil {
		_ = os.Remove(claim)
		return answer
	}
	_ = createLink(result, prefix+answer)
	return answer
}

// awaitLink returns the text of a link, or "" if it does not appear in time or the claim is withdrawn.
func awaitLink(ctx context.Context, claim, link string, patience time.Duration) string {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for wait := 20 * time.Millisecond; ctx.Err() == nil; wait = min(wait*3/2, time.Second) {
		dir, err := os.Open(filepath.Dir(link)) // makes NFS forget that the link was missing
		if err != nil {
			return ""
		}
		_ = dir.Close()
		text, err := os.Readlink(link)
		_, withdrawn := os.Lstat(claim)
		if err == nil || withdrawn != nil {
			return text
		}
		_ = await.Sleep(ctx, wait)
	}
	return ""
}
