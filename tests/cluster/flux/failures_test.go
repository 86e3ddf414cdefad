package flux

import (
	"encoding/base64"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/internal/failures"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/site"
)

// failureRows has a test for each row of the failure table in docs/reference/flux.md, by its first cell.
var failureRows = map[string]func(*instance){
	"Image not found, access denied, invalid reference or option":   (*instance).wrongRequest,
	"Registry outage: no connection or answer, HTTP 429 or 5xx":     (*instance).outages,
	"Not mounted within `hooks.deadline` (10 s), or a later outage": (*instance).lateOutage,
	"Not mounted within `hooks.patience` (15 min)":                  onSpare((*instance).patienceEnds),
	"Agent down":             onSpare((*instance).agentDown),
	"Cache full or unusable": onSpare((*instance).cacheFull),
	"muster or its plug-in is missing or damaged on a node": onSpare((*instance).damaged),
	"`-o initrc=…`, which would skip the plug-in":           (*instance).initrc,
	"Cancelled while the image is being mounted":            (*instance).cancelled,
	"Agent killed during the job":                           onSpare((*instance).agentKilled),
	"No `/dev/fuse`":                                        onSpare((*instance).noFUSE),
}

func TestFailureTable(t *testing.T) { failures.CheckTable(t, "reference/flux.md", failureRows) }

// The rows run at the same time on h1 and h2. Those that break a node take turns on h3.
const (
	onGood  = "-o cpu-affinity=off --requires=host:h[1-2] "
	onThird = "-o cpu-affinity=off --requires=host:h3 "
)

var spare sync.Mutex

// onSpare gives a test h3 to itself, and checks that the node is in service afterwards.
func onSpare(test func(*instance)) func(*instance) {
	return func(in *instance) {
		spare.Lock()
		defer spare.Unlock()
		test(in)
		in.plainJobRuns()
	}
}

func (in *instance) plainJobRuns() {
	in.t.Helper()
	in.lines("flux resource drain -n; timeout 100 flux run "+onThird+"hostname", "h3")
}

// TestFailures runs the rows with muster's default timeouts.
func TestFailures(t *testing.T) {
	in := newInstanceOf(t, 3)
	t.Parallel()
	in.root(`echo "origin: {plain-http: ['*']}" >/etc/muster/agent.yaml`, in.Hosts...)
	controller, node, _ := site.QuickStart(t, "admin/flux.md", in.image)
	in.root(controller, in.Hosts[0])
	in.root(node, in.Hosts[1:]...)
	in.together(failureRows)
	in.lines("while flux jobs -An | grep -q .; do sleep 0.2; done; flux resource drain -n")
	in.root(`for _ in $(seq 600); do ls /run/muster/jobs /run/muster/mounts | grep -q flux- || break; sleep 0.1; done
		! ls /run/muster/jobs | grep . && ! grep fuse.muster /proc/mounts | grep /run/muster && ! muster status | grep flux-`, in.Hosts[1:]...)
}

// together runs subtests at the same time, however few processors there are: they mostly wait.
func (in *instance) together(tests map[string]func(*instance)) {
	var all sync.WaitGroup
	for name, test := range tests {
		all.Go(func() { in.part(name, test) })
	}
	all.Wait()
}

// ownImage pushes an image that no node has, and returns a registry for it alone. /which in it holds its name.
func (in *instance) ownImage(name string, more ...images.Entry) (*failures.Registry, string) {
	in.t.Helper()
	entries, err := images.Programs("/bin/dash")
	in.must(err)
	entries = append(entries, images.File("which", name+"\n"), images.Symlink("bin/sh", "dash"), images.Dir("dev"), images.Dir("proc"), images.Dir("sys"))
	archive, dir := images.Tar(append(entries, more...)...), in.t.TempDir()
	layer := images.NewLayer("application/vnd.oci.image.layer.v1.tar+gzip", images.GzipStored(archive), archive)
	in.must(images.WriteImage(dir, images.Image{Config: images.RunConfig{Env: []string{images.PathEnv}}, Layers: []images.Blob{layer}}))
	ref, err := in.Push(in.t.Context(), name, dir)
	in.must(err)
	r := failures.NewRegistry(in.t, in.Lab)
	return r, r.Ref(ref)
}

// slowImage is an ownImage that takes minutes to arrive, until its registry's rate is set to 0.
func (in *instance) slowImage(name string) (*failures.Registry, string) {
	r, ref := in.ownImage(name, images.File("padding", strings.Repeat("x", 8<<20)))
	r.SetRate(32 << 10)
	return r, ref
}

const which = `read w </which; echo in $w`

// A job is one that has been submitted.
type job struct {
	*instance
	id, out string
}

// submit starts a shell script as a job, which is cancelled when the test ends.
func (in *instance) submit(options, script string) job {
	in.t.Helper()
	out := fmt.Sprintf("%s/ada/%d.out", in.Dir, time.Now().UnixNano())
	id, err := in.run(in.Hosts[0], AsUser("ada")+"flux submit --unbuffered --output="+out+" "+options+` sh -c "$0"`, script)
	if err != nil {
		in.t.Fatalf("flux submit %s: %v: %s", options, err, id)
	}
	j := job{in, strings.TrimSpace(id), out}
	in.t.Cleanup(func() { _, _ = in.run(in.Hosts[0], "flux cancel "+j.id) })
	return j
}

// log returns the job's output and events.
func (j job) log() string {
	log, _ := j.run(j.Hosts[0], "cat "+j.out+" || true; flux job eventlog "+j.id+"; flux job eventlog -p output "+j.id)
	return log
}

// logs waits until the job's log has a text.
func (j job) logs(text string) {
	j.t.Helper()
	j.logsWithin(text, 2*bound)
}

func (j job) logsWithin(text string, limit time.Duration) {
	j.t.Helper()
	for began := time.Now(); ; time.Sleep(time.Second) {
		log := j.log()
		if strings.Contains(log, text) {
			return
		}
		if time.Since(began) > limit || strings.Contains(log, " clean\n") {
			j.t.Fatalf("no %q in\n%s", text, log)
		}
	}
}

// ranIn checks that the job completes, and how many of its tasks ran in an image.
func (j job) ranIn(image string, tasks int) {
	j.t.Helper()
	j.logs(" clean\n")
	out, _ := os.ReadFile(j.out)
	if log := j.log(); strings.Count(string(out), "in "+image+"\n") != tasks || strings.Contains(log, "exception") || strings.Contains(log, "authori") {
		j.t.Errorf("want %d tasks in %s:\n%s", tasks, image, log)
	}
}

// fails checks that the job ends with an exception that has some texts, before any task has run.
func (j job) fails(want ...string) {
	j.t.Helper()
	j.logs(" clean\n")
	log := j.log()
	exception := regexp.MustCompile(`(?m) exception .*$`).FindString(log)
	for _, w := range want {
		if !strings.Contains(exception, w) || strings.Contains(log, "\nin ") {
			j.t.Errorf("want an exception with %q:\n%s", w, log)
		}
	}
}

func (in *instance) wrongRequest() {
	r, private := in.ownImage("private")
	r.Protect("ada")
	for options, want := range map[string]string{
		"-o muster.image=$I-missing":              "check name and tag",
		"-o muster.image=" + private:              "docker login",
		"-o muster.image=UPPER/case":              "lower case",
		"-o muster.image=$I -o muster.ready=soon": "soon",
	} {
		in.submit(onGood+options, which).fails(`type="muster"`, want, "node h")
	}
	// Only the job's environment leads to these credentials.
	login := fmt.Sprintf(`{"auths":{%q:{"auth":%q}}}`, r.Addr, base64.StdEncoding.EncodeToString([]byte("ada:secret")))
	in.must(os.WriteFile(in.Dir+"/auth.json", []byte(login), 0o644))
	in.submit(onGood+"--env=REGISTRY_AUTH_FILE=$LAB/auth.json -o muster.image="+private, which).ranIn("private", 1)
}

func (in *instance) outages() {
	tests := map[string]func(*instance){}
	for name, begin := range failures.Outages {
		tests[name] = func(in *instance) {
			r, ref := in.ownImage("outage-" + name)
			begin(r)
			j := in.submit(onGood+"-N2 -n2 -o muster.image="+ref, which)
			j.logs("; retrying for up to 15m0s")
			r.Repair()
			j.ranIn("outage-"+name, 2)
		}
	}
	in.together(tests)
}

func (in *instance) lateOutage() {
	r, ref := in.slowImage("late")
	submitted := time.Now()
	j := in.submit(onGood+"-o muster.image="+ref, which)
	j.logs("fetching, ")
	outageBegan := time.Now()
	failures.Outages["refused"](r)
	j.logs("; retrying for up to 15m0s")
	outage := time.Since(outageBegan)
	r.SetRate(0)
	r.Repair()
	j.ranIn("late", 1)
	text, err := in.run(in.Hosts[0], "muster report --json "+j.id)
	in.must(err)
	failures.CheckReportOfOutage(in.t, text, outage, time.Since(submitted))
}

const restartAgent = "systemctl restart muster-agent.service"

// patienceEnds takes a quarter of an hour with the default, so only 'make e2e-long' uses that.
func (in *instance) patienceEnds() {
	if !long {
		in.root("echo 'hooks: {patience: 15s}' >>/etc/muster/agent.yaml; "+restartAgent, in.Hosts[3])
		defer in.root("sed -i /patience/d /etc/muster/agent.yaml; "+restartAgent, in.Hosts[3])
	}
	r, ref := in.ownImage("patience")
	failures.Outages["refused"](r)
	j := in.submit(onThird+"-o muster.image="+ref, which)
	j.logsWithin(" clean\n", 15*time.Minute+bound)
	j.fails(ref, "try again later")
}

func (in *instance) agentDown() {
	_, ref := in.ownImage("agent")
	in.root("systemctl stop muster-agent.service", in.Hosts[3])
	in.submit(onThird+"-o muster.image="+ref, which).fails("no agent answers", "node h3")
	in.plainJobRuns()

	_, drain, _ := strings.Cut(failures.Section(in.t, "admin/monitoring.md", "Health checks"), "housekeeping:\n\n```\n")
	drain, _, _ = strings.Cut(drain, "```")
	in.root(drain+"flux resource drain -no '{nodelist} {reason}' | grep '^h3 muster: no agent'; flux resource undrain h3", in.Hosts[3])
	in.root(restartAgent+"\n"+drain, in.Hosts[3])
}

func (in *instance) cacheFull() {
	_, ref := in.ownImage("full")
	h := in.Hosts[3]
	in.root("systemctl stop muster-agent.service; mount -t tmpfs -o size=16m,mode=700 cache /var/lib/muster; "+restartAgent+
		"; ! cat /dev/zero >/var/lib/muster/other", h)
	defer in.root("systemctl stop muster-agent.service; umount -l /var/lib/muster; "+restartAgent, h)
	in.submit(onThird+"-o muster.image="+ref, which).fails("no space", "node h3")
	in.plainJobRuns()
}

func (in *instance) damaged() {
	_, ref := in.ownImage("damaged")
	for file, want := range map[string]string{"/usr/lib/muster/flux_muster.so": "flux_muster.so", "/usr/bin/muster": "exit code 127"} {
		in.root("mv "+file+" "+file+".good; echo damaged >"+file, in.Hosts[3])
		in.refuses(onThird+"-o muster.image="+ref, want)
		in.plainJobRuns()
		in.root("mv "+file+".good "+file, in.Hosts[3])
	}
}

func (in *instance) initrc() {
	in.refuses(onGood+"-o muster.image=$I -o initrc=/dev/null", "userrc")
}

// cancelled ends one job in its prolog, and one while its shell waits. TestFailures looks for what they leave.
func (in *instance) cancelled() {
	r, ref := in.ownImage("cancelled")
	failures.Outages["stall"](r)
	for _, moment := range []string{"prolog-start", "waiting for the registry"} {
		j := in.submit(onGood+"-o muster.image="+ref, which)
		j.logs(moment)
		in.lines("flux cancel " + j.id)
		j.fails(`type="cancel"`)
	}
}

// agentKilled reads a cached file without an agent, and one that only the next agent can fetch.
func (in *instance) agentKilled() {
	r, ref := in.ownImage("killed", images.File("padding", strings.Repeat("x", 64<<20)), images.File("last", "fetched\n"),
		images.File("more", strings.Repeat("y", 16<<20)))
	push := exec.Command(binary, "--store-dir", in.t.TempDir()+"/store", "--origin-plain-http", in.Direct(), "index", "push", in.Direct()+"/killed:latest")
	if out, err := push.CombinedOutput(); err != nil {
		in.t.Fatalf("index push: %v: %s", err, out)
	}
	r.SetRate(1 << 20)
	in.lines("mkfifo killed")
	j := in.submit(onThird+"-o muster.image="+ref, which+"; read go <killed; read w </which; echo cached $w; read w </last; echo $w")
	j.logs("in killed")
	in.root("kill -9 $(cat /run/muster-agent.service.pid); echo >$LAB/ada/killed", in.Hosts[3])
	j.logs("cached killed")
	r.SetRate(0)
	in.root(restartAgent, in.Hosts[3])
	j.ranIn("killed", 1)
	j.logs("\nfetched\n")
}

func (in *instance) noFUSE() {
	_, ref := in.slowImage("fuse") // the node is drained although it never gets as far as mounting
	in.root("install -m 666 /dev/null /run/no-fuse; mount --bind /run/no-fuse /dev/fuse; mount -o remount,ro,bind /dev/fuse", in.Hosts[3])
	in.submit(onThird+"-o muster.image="+ref, which).fails(`type="prolog"`, "h3")
	in.lines("flux resource drain -no {nodelist}", "h3")
	in.root("flux resource undrain h3; umount /dev/fuse", in.Hosts[3])
}
