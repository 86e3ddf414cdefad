package jobhooks

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"
	"unicode"

	"github.com/muster-hpc/muster/agent/control"
)

// A Job is what a hook on a node has to know of a job.
type Job struct {
	Scheduler string // slurm or flux
	ID        string // of what runs on Hosts
	Whole     string // the job as the scheduler's commands take it, where ID is one of its parts
	User      string // name, empty where the scheduler does not say
	UID, GID  uint32
	Image     string        // a reference, checked
	Ready     control.Ready // how much of it to wait for
	Pull      control.Pull  `json:",omitempty"` // empty: the site's setting applies
	Hosts     []string      // of the job, in the scheduler's order
	Here      string        // this node, empty where the hook runs on none
	Restarts  int           // how often the job was queued again
	Array     string        // the array that it is one of: all of them are to have the same image
	Revision  string        // distinguishes versions of an image file within the job
	FromTag   bool          `json:",omitempty"` // Image has a digest only because a step has pinned its tag
}

// Stage is the job's name at the agents: epilogs, which know the ID only, find it again.
func (j Job) Stage() string { return j.Scheduler + "-" + j.ID }

// Speaks reports whether this node is the one that tells the scheduler what all nodes of the job see alike.
func (j Job) Speaks() bool { return len(j.Hosts) == 0 || j.Hosts[0] == j.Here }

// What a scheduler's package says of an environment.
var (
	// ErrNoImage says that the job asked for no image: nothing is to be done.
	ErrNoImage = errors.New("the job asked for no image")
	// ErrImage says that what the user asked for is not an image's reference.
	ErrImage = errors.New("not an image")
	// ErrEnvironment says that the environment is not that of the hook: it is not the scheduler that calls.
	ErrEnvironment = errors.New("not the environment of this hook")
)

// MaxReference bounds what a user may ask for, bytes.
const MaxReference = 1024

// CheckImage makes sure of what a user asked for before anything else reads it: printable ASCII without blanks, quotes, and what shells
// know, bounded, no path of this host, and then a reference by parse.
func CheckImage(s string, parse func(string) error) error {
	if s == "" || len(s) > MaxReference {
		return fmt.Errorf("%w: %d bytes, which must be 1 to %d", ErrImage, len(s), MaxReference)
	}
	for i := range len(s) {
		c := s[i]
		if c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || strings.IndexByte("./:@_-", c) >= 0 {
			continue
		}
		return fmt.Errorf("%w: %.80q: %q is not allowed in a name", ErrImage, s, c)
	}
	if s[0] == '-' { // somebody's flag
		return fmt.Errorf("%w: %.80q", ErrImage, s)
	}
	// The agent reads a layout with root's rights.
	if strings.HasPrefix(s, "oci:") {
		return fmt.Errorf("%w: %.80q: a job's image comes from a registry or a file", ErrImage, s)
	}
	if err := parse(s); err != nil {
		return fmt.Errorf("%w: %w", ErrImage, err)
	}
	return nil
}

var imageFile = regexp.MustCompile(`^(\.{0,2}/|~/|(docker|oci)-archive:)|\.(sqsh|sqfs|squashfs|sif)$`)

// CheckImageOrFile is like CheckImage, but also accepts enroot's REGISTRY#IMAGE, and the path of an image file with any
// printable characters. The agent opens such a file with the user's permissions.
func CheckImageOrFile(s string, parse func(string) error) error {
	name := strings.Replace(s, "#", "/", 1)
	if imageFile.MatchString(s) && !strings.HasPrefix(s, "oci:") && s[0] != '-' &&
		len(s) <= MaxReference && !strings.ContainsFunc(s, unicode.IsControl) {
		name = "file" // nothing more to check but the syntax
	}
	return CheckImage(name, func(string) error { return parse(s) })
}

// CommentImage is the image that a comment asks for: the first word "image=REF", words being parted by blanks, commas and semicolons.
func CommentImage(comment string) string {
	for _, w := range strings.FieldsFunc(comment, func(r rune) bool { return strings.ContainsRune(" \t\r\n,;", r) }) {
		if ref, ok := strings.CutPrefix(w, "image="); ok {
			return ref
		}
	}
	return ""
}

// ResolveTimeout is how long a registry may leave a prolog without an answer before that counts as an outage. It outlasts
// the default origin.resolve-patience twice, so that the job can fall back on a cached image or on another resolver.
const ResolveTimeout = time.Minute

// An Outcome is how staging went on this node.
type Outcome struct {
	Mount string        // where the tree answers; empty: it does not
	Ready control.Ready // how far it is
	Code  int           // muster's exit code of what failed; 0: nothing did
	Text  string        // what failed, as the agent says it
	Late  bool          // the deadline came first: it goes on
	Over  bool          // the scheduler has ended the job meanwhile
	Took  time.Duration

	Offline  bool   // the registry has not confirmed the image's version
	Fallback string // a sentence for the user if staging took a slower way than usual
}

// A Verdict is what becomes of the job.
type Verdict string

// The verdicts.
const (
	Go     Verdict = "go"      // the tree answers
	Wait   Verdict = "wait"    // it does not answer yet: the job goes on, and its first step waits
	Retry  Verdict = "retry"   // something that goes away by itself: the job is queued again
	Hold   Verdict = "hold"    // the image, or what was asked, is wrong: the job is held until its owner has had a look
	Broken Verdict = "broken"  // this node cannot mount anything
	Leave  Verdict = "nothing" // another node of the job says what is wrong, or the job is over

	Elsewhere Verdict = "elsewhere" // this node is at fault: the job is requeued and avoids it
)

// A Policy bounds patience.
type Policy struct {
	// Retries is how often a job is queued again before it is held.
	Retries int
	// NodeCannot says whether this node can mount anything at all, when it is known that it cannot.
	NodeCannot bool
	// NodeFaulty says that this node cannot stage any image for now: its agent is down, or its cache is unusable.
	NodeFaulty bool
}

// The exit codes of muster that package control does not name.
const (
	codeIntegrity = 6
	CodeNoSpace   = 7
	CodeNoAgent   = 8
)

// permanent reports whether an exit code blames the request or the image, so that a retry would fail again.
func permanent(code int) bool {
	return code == control.CodeUsage || code == control.CodeNotFound || code == control.CodeUnauthorized || code == control.CodeUnsupported
}

// Judge makes a verdict of an outcome.
func Judge(j Job, o Outcome, p Policy) Verdict {
	switch {
	case o.Over:
		return Leave
	case o.Code == 0 && o.Mount != "":
		return Go
	case o.Code == 0 || o.Late:
		return Wait
	case o.Code == control.CodeUnsupported && p.NodeCannot:
		return Broken
	case p.NodeFaulty:
		return Elsewhere
	case permanent(o.Code):
		// All nodes hear the same from the same registry: one of them says so.
		if !j.Speaks() {
			return Leave
		}
		return Hold
	case j.Restarts >= p.Retries:
		return Hold
	}
	return Retry
}
