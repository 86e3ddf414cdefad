package jobhooks

import (
	"regexp"
	"strings"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/internal/errtext"
)

// Size limits of what is put into a scheduler's records, in bytes.
const (
	maxMessage = 600
	maxRemedy  = 200
)

// remedies is what the owner of a job can do about a failure with an exit code.
var remedies = map[int]string{
	control.CodeOther:        "try again; if it persists, show this message to an administrator",
	control.CodeUsage:        "correct the request and submit again",
	control.CodeNotFound:     "check name and tag",
	control.CodeUnauthorized: "log in with 'docker login' or 'podman login' and submit again, or ask the image's owner for access",
	control.CodeUnsupported:  "use another image, or show this message to an administrator",
	control.CodeUnreachable:  "try again later; if it persists, ask whether the node can reach the registry",
	codeIntegrity:            "try again; if it persists, tell the image's owner that it is corrupt or keeps changing",
	CodeNoSpace:              "use another node or a smaller image, or ask for more space on this one",
	CodeNoAgent:              "use another node, or ask for muster's agent to be started on this one",
}

// Message is what the job's owner reads: the cause and a remedy, in one line of printable ASCII.
func Message(j Job, o Outcome) string {
	remedy := Remedy(o)
	if remedy == "" {
		return "muster: " + Cause(j, o)
	}
	return "muster: " + Cause(j, o) + "; " + remedy
}

// Cause is the first part of Message. It names the image and the node once.
func Cause(j Job, o Outcome) string {
	cause, _ := errtext.Split(o.Text)
	if !strings.Contains(cause, j.Image) {
		cause = "image " + j.Image + ": " + cause
	}
	limit := maxMessage - maxRemedy - len("muster: ; ")
	node := Printable("node "+j.Here, limit/4)
	cause = Printable(cause, limit-len(node+" ()"))
	if j.Here == "" || regexp.MustCompile(regexp.QuoteMeta(node)+`($|[ :,)])`).MatchString(cause) {
		return cause
	}
	return cause + " (" + node + ")"
}

// Remedy is the second part of Message. The agent's errors read "cause; remedy". Their remedy is kept if the fault is in
// the request, unless it names a flag or a command of muster, which a job's owner does not run. So is what to ask an administrator for.
func Remedy(o Outcome) string {
	_, remedy := errtext.Split(o.Text)
	namesCommand := strings.Contains(remedy, "--") || strings.Contains(remedy, "'muster ")
	correctsRequest := permanent(o.Code) && !namesCommand
	correctsSite := o.Code == control.CodeUnreachable && strings.Contains(remedy, "ask an administrator to ")
	forOwner := o.Code == control.CodeUsage || correctsRequest || correctsSite
	hasBetter := !forOwner && remedies[o.Code] != ""
	if remedy == "" || hasBetter {
		remedy = remedies[o.Code]
	}
	return Printable(remedy, maxRemedy)
}

// Printable is text as one line of printable ASCII of at most limit bytes: what others have said is not to move anybody's cursor.
func Printable(text string, limit int) string {
	var b strings.Builder
	for _, r := range text {
		switch {
		case r == '\n' || r == '\t' || r == '\r':
			r = ' '
		case r < ' ' || r > '~':
			r = '?'
		}
		if b.Len() == limit {
			break
		}
		b.WriteRune(r)
	}
	return strings.TrimSpace(b.String())
}
