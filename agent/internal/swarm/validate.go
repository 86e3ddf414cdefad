package swarm

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/internal/swarm/resolve"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/agent/store"
	"github.com/muster-hpc/muster/internal/outage"
	"github.com/muster-hpc/muster/peer"
	"github.com/muster-hpc/muster/planner"
	"github.com/muster-hpc/muster/ztoc"
)

// MayActForOthers reports whether a caller may stage, unstage and inspect other users' jobs.
func (sw *Swarm) MayActForOthers(c control.Caller) bool {
	return c.Root() || slices.Contains(sw.o.Admins, c.UID)
}

// Scope returns the user whose jobs a caller may see, or -1 for all.
func (sw *Swarm) Scope(c control.Caller) int64 {
	if sw.MayActForOthers(c) {
		return -1
	}
	return int64(c.UID)
}

// RequestOf checks a caller's request and converts it to the form that nodes exchange.
func (sw *Swarm) RequestOf(ctx context.Context, c control.Caller, q control.StageRequest) (resolve.Request, error) {
	o := resolve.Request{Job: q.Job, Image: q.Image, Platform: q.Platform, UID: c.UID, GID: c.GID, NoMount: q.NoMount, Timeout: q.Timeout, Secret: q.Secret, Array: q.Array, Revision: q.Revision}
	o.Exact, o.OwnFiles, o.Here, o.TrustAttached = q.Exact, q.OwnFiles, q.Here, q.TrustAttached
	o.Step, o.Waited, o.CredentialHelper = q.Step, q.Waited, q.CredentialHelper
	if q.UID >= 0 && uint32(q.UID) != c.UID {
		if !sw.MayActForOthers(c) {
			return o, fmt.Errorf("%w: uid %d cannot stage for uid %d", control.ErrRefused, c.UID, q.UID)
		}
		o.UID, o.GID = uint32(q.UID), uint32(max(q.GID, 0))
	}
	for _, name := range []string{q.Job, q.Array, q.Platform, q.Revision, q.Step, q.Within} { // they are kept, sent to all hosts, and shown to root
		if len(name) > peer.MaxName || strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsGraphic(r) }) {
			return o, control.Errorf(control.CodeUsage, "invalid name %.40q: at most %d printable bytes are allowed", name, peer.MaxName)
		}
	}
	if secret := secretSize(q.Secret); secret > maxSecret {
		return o, control.Errorf(control.CodeUsage, "the credentials take %d bytes; the limit is %d", secret, maxSecret)
	}
	ref, err := origin.ParseReference(q.Image)
	if err != nil {
		return o, err
	}
	o.Image = ref.String()
	if ref.Layout != "" && int(o.UID) != os.Geteuid() {
		// The agent would read it with its own permissions instead of the user's.
		return o, fmt.Errorf("%w: %s: an agent of uid %d cannot read a directory for uid %d; "+
			"push the image to a registry, or use 'muster mount'", control.ErrRefused, o.Image, os.Geteuid(), o.UID)
	}
	if err := sw.o.Images(o.Image); err != nil {
		return o, fmt.Errorf("%w: %w", control.ErrRefused, err)
	}
	if o.Ready, err = control.ParseReady(string(q.Ready)); err != nil {
		return o, &control.Error{Text: err.Error(), Code: control.CodeUsage}
	}
	if o.Pull, err = control.ParsePull(string(q.Pull)); err != nil {
		return o, &control.Error{Text: err.Error(), Code: control.CodeUsage}
	}
	if known, err := ztoc.ParseDigest(string(q.Known)); err == nil {
		o.Known = outage.Version{Digest: known, Confirmed: q.KnownAt}
	}
	if o.Hosts, err = sw.hostsOf(ctx, q); err != nil {
		return o, err
	}
	if q.Announce && !sw.MayActForOthers(c) {
		return o, fmt.Errorf("%w: only root announces jobs", control.ErrRefused)
	}
	if !q.Announce && !o.Has(sw.o.Name) {
		return o, control.Errorf(control.CodeUsage, "this node, %s, is not among the nodes %s: run the command on a node of the job", sw.o.Name, strings.Join(q.Hosts, ","))
	}
	if sw.o.MayStageOn != nil && len(o.Hosts) > 1 && !q.Here && !sw.MayActForOthers(c) {
		others := slices.DeleteFunc(o.Names(), func(name string) bool { return name == sw.o.Name })
		if err := sw.o.MayStageOn(ctx, c.UID, others); err != nil {
			return o, fmt.Errorf("%w: %w", control.ErrRefused, err)
		}
	}
	if o.Job == "" {
		o.Job = defaultNamePrefix + store.Key(fmt.Sprint(o.UID) + " " + o.Image + " " + strings.Join(o.Names(), " "))[:10]
	}
	o.ForStep, o.CallerPID = q.ForStep && q.Here, int(c.PID)
	isOfSitesProlog := o.UID != c.UID && q.Job != ""
	if !q.Here && !q.Announce && !isOfSitesProlog {
		o.StagedOn, o.Within, o.IdleNodes = sw.o.Name, q.Within, idleNodesOf(q)
	}
	// A job with a name of its own keeps its version, and nodes that are asked one by one could disagree.
	if q.Job == "" && q.Revision == "" && !q.Here && !q.Announce {
		o.Revision = sw.currentRevision(ctx, o, ref)
	}
	return o, nil
}

// currentRevision returns the Revision with which a request joins the previous one only if its file or tag is unchanged.
func (sw *Swarm) currentRevision(ctx context.Context, q resolve.Request, ref origin.Reference) string {
	if ref.File != "" {
		return q.FileRevision(ctx)
	}
	earlier := slices.DeleteFunc(sw.JobsOf(q.Job, int64(q.UID)), func(j *Job) bool { return j.Plan() == nil })
	if len(earlier) == 0 || ref.Digest != "" {
		return ""
	}
	last := slices.MaxFunc(earlier, func(a, b *Job) int { return a.Progress.Began.Compare(b.Progress.Began) })
	if last.Plan().Spec.Manifest == sw.Resolver.Current(ctx, q) {
		return last.Request().Revision
	}
	return rand.Text()
}

const defaultNamePrefix = "muster-"

var defaultName = regexp.MustCompile("^" + defaultNamePrefix + "[0-9a-f]{10}$")

func hasDefaultName(q resolve.Request) bool { return defaultName.MatchString(q.Job) }

// maxLookups is the largest job for which a prolog looks up all addresses. Beyond it, only the resolver does.
const maxLookups = 64

// hostsOf returns a request's nodes. An unknown name is an error only in a list that a person wrote: a scheduler's job
// goes on without that node.
func (sw *Swarm) hostsOf(ctx context.Context, q control.StageRequest) (hosts []peer.Host, err error) {
	names := q.Hosts
	if len(names) == 0 {
		names = []string{sw.o.Name}
	}
	if len(names) > planner.MaxHosts {
		return nil, control.Errorf(control.CodeUsage, "%d nodes; the limit for a job is %d", len(names), planner.MaxHosts)
	}
	hosts, known := make([]peer.Host, len(names)), make(map[string]bool, len(names))
	for i, name := range names {
		if hosts[i], err = sw.Node.Parse(name); err != nil {
			return nil, err
		}
		if known[hosts[i].Name] {
			return nil, control.Errorf(control.CodeUsage, "node %s is named twice", hosts[i].Name)
		}
		known[hosts[i].Name] = true
	}
	if q.Here && len(hosts) > maxLookups {
		return hosts, nil
	}
	if hosts, err = sw.Node.LocateAll(ctx, hosts); q.Here || q.Announce {
		return hosts, nil
	}
	return hosts, err
}

// maxSecret limits the credentials of a request, in bytes.
const maxSecret = 64 << 10
