package slurm_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/internal/failures"
	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/cluster/slurm"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/registry"
)

// failureRows has a test for each row of the failure table in docs/reference/slurm.md, by its first cell.
var failureRows = map[string]func(*cluster){
	"Invalid option, no such image, not authorized":                 (*cluster).wrongRequest,
	"Not authorized, but the owner has a credential helper":         (*cluster).credentialHelper,
	"Registry outage: no connection or answer, HTTP 429 or 5xx":     (*cluster).outages,
	"The outage outlasts `hooks.retries` (3) requeues":              (*cluster).longOutage,
	"Not mounted within `hooks.deadline` (10 s), or a later outage": (*cluster).lateOutage,
	"Not mounted within `hooks.patience` (9 min)":                   (*cluster).patienceEnds,
	"Agent down":                                                     (*cluster).agentDown,
	"Cache full or unusable":                                         (*cluster).cacheFull,
	"The node breaks while a step waits":                             (*cluster).breaksLate,
	"A step's own image fails, for any reason":                       (*cluster).optionalStep,
	"No /dev/fuse":                                                   (*cluster).noFUSE,
	"Cancelled while fetching":                                       (*cluster).cancelled,
	"Plug-in missing or stale on a node":                             (*cluster).noPlugin,
	"Agent killed while the job runs":                                (*cluster).agentKilled,
	"Any of these, if `image=` is only part of a longer `--comment`": (*cluster).incidentalComment,
}

func TestFailureTable(t *testing.T) { failures.CheckTable(t, "reference/slurm.md", failureRows) }

// The rows run at the same time. They share the partition good, and those that break a node have one each: in the
// partition pN, Slurm prefers hN to h1.
const (
	goodNodes = 4
	allNodes  = 13
)

// poll is the pause between two questions to slurmctld, which all rows ask at once.
const poll = 500 * time.Millisecond

// TestFailures runs the rows with muster's default timeouts, and without the lab's nohold_on_prolog_fail.
func TestFailures(t *testing.T) {
	conf := "SchedulerType=sched/builtin\n" + // backfill may ignore the nodes' weights
		"SchedulerParameters=sched_interval=1,batch_sched_delay=0\n" +
		fmt.Sprintf("PartitionName=good Nodes=h[1-%d] OverSubscribe=FORCE:32 MaxTime=60\n", goodNodes)
	for n := goodNodes + 1; n <= allNodes; n++ {
		conf += fmt.Sprintf("PartitionName=p%d Nodes=h1,h%[1]d OverSubscribe=FORCE:32 MaxTime=60\n", n)
	}
	o := slurm.Options{Nodes: allNodes, Conf: conf, Set: map[string]string{"origin.plain-http": `["*"]`}}
	onEachSlurm(t, o, func(c *cluster) {
		c.admin("scontrol", "update", "NodeName=h1", "Weight=100")
		c.together(failureRows)
		c.clean()
	})
}

// together runs subtests at the same time, however few processors there are: they mostly wait.
func (c *cluster) together(tests map[string]func(*cluster)) {
	var all sync.WaitGroup
	for name, test := range tests {
		all.Go(func() { c.t.(*testing.T).Run(name, func(t *testing.T) { test(&cluster{c.Cluster, t}) }) })
	}
	all.Wait()
}

func (c *cluster) admin(name string, args ...string) string {
	c.t.Helper()
	out, err := c.Slurm(name, args...)
	c.must(err)
	return out
}

func (c *cluster) root(h *lab.Host, script string) {
	c.t.Helper()
	if out, err := c.Shell(h, script); err != nil {
		c.t.Fatalf("%s# %s: %v\n%s", h.Name, script, err, out)
	}
}

// ownImage pushes a shell image that no node has, and returns a registry for it alone.
func (c *cluster) ownImage(name string) (*failures.Registry, string) {
	r := failures.NewRegistry(c.t, c.Lab)
	return r, r.Ref(c.shell(name))
}

const whichStep = "srun sh -c '" + which + "'"

// submit is batch with options. The job is cancelled when the test ends.
func (c *cluster) submit(options string, lines ...string) (id, out string) {
	c.t.Helper()
	id, out = c.batch(append([]string{"#SBATCH -p good --open-mode=append " + options}, lines...)...)
	c.t.Cleanup(func() { _, _ = c.Slurm("scancel", id) })
	return id, out
}

// requeued waits until a job is pending after its nth restart, and returns its record.
func (c *cluster) requeued(id string, n int, want ...string) string {
	c.t.Helper()
	record := c.until(id, append(want, "JobState=PENDING", fmt.Sprintf("Restarts=%d ", n))...)
	if strings.Contains(record, " Priority=0 ") || strings.Contains(record, "authori") {
		c.t.Errorf("the job is held, or called unauthorized: %s", record)
	}
	return record
}

// requeueDelay is a little longer than a node remembers a requeued job (cred_expire, 120 s). If the job returns sooner,
// within two seconds of another job's start or end, slurmd 22.05 skips its prolog and drains the node (Slurm bug 15656).
const requeueDelay = 125 * time.Second

func startIn(d time.Duration) string { return fmt.Sprintf("StartTime=now+%.0f", d.Seconds()) }

// hurry shortens the wait of a requeued job that moves to other nodes, or that has its nodes to itself.
func (c *cluster) hurry(id string) {
	c.admin("scontrol", "update", "JobId="+id, startIn(10*time.Second))
}

// awaitRestart waits until a requeued job may return to nodes that it shares.
func (c *cluster) awaitRestart(id string) {
	c.admin("scontrol", "update", "JobId="+id, startIn(requeueDelay))
	time.Sleep(requeueDelay)
}

// prints waits until a job's output has a text.
func (c *cluster) prints(out, text string) {
	c.t.Helper()
	var b []byte
	if err := c.Await(c.t.Context(), 2*bound, fmt.Sprintf("output %q", text), func() bool {
		b, _ = os.ReadFile(out)
		return strings.Contains(string(b), text)
	}); err != nil {
		c.t.Fatalf("%v: %s", err, b)
	}
}

// ranIn checks that a job completes, and how many of its tasks ran in an image.
func (c *cluster) ranIn(id, out, image string, tasks int) {
	c.t.Helper()
	lines := strings.Join(c.finished(id, out), "\n")
	if got := regexp.MustCompile(`(?m)^h\d+ `+image+`$`).FindAllString(lines, -1); len(got) != tasks {
		c.t.Errorf("want %d tasks in %s:\n%s", tasks, image, lines)
	}
}

// inService checks that a node is not drained, and runs a job without an image.
func (c *cluster) inService(h *lab.Host) {
	c.t.Helper()
	c.same(c.ok("srun", "--immediate=100", "-p", "p"+h.Name[1:], "-w", h.Name, "hostname"), h.Name)
}

func (c *cluster) wrongRequest() {
	r, private := c.ownImage("denied")
	r.Protect("ada")
	for options, want := range map[string]string{
		"--image=" + private + " --image-ready=soon": "soon",
		"--image=" + c.Ref("missing"):                "check name and tag",
		"--image=" + private:                         "docker login",
		"--comment=image=" + c.Ref("missing"):        "check name and tag",
	} {
		id, _ := c.submit("-N2 "+options, whichStep)
		if record := c.until(id, "JobState=PENDING", "held", "AdminComment=muster:"); !strings.Contains(record, want) {
			c.t.Errorf("%s: no %q in %s", options, want, record)
		}
		c.fails([]string{want}, "srun", append(strings.Fields("-p good "+options), "sh", "-c", which)...)
	}
}

// credentialHelper has one that only the job's PATH leads to, and that needs one of the job's variables.
func (c *cluster) credentialHelper() {
	r, ref := c.ownImage("helper")
	r.Protect("bob")
	bob := c.Users[1]
	c.root(c.Ctl, fmt.Sprintf(`cd %s; mkdir .docker sdk
		echo '{"credHelpers": {"%s": "cloud"}}' >.docker/config.json
		printf '#!/bin/sh\nprintf %s "$AWS_PROFILE"\n' >sdk/docker-credential-cloud
		chmod +x sdk/*; chown -R bob: .`, bob.Home, r.Addr, `"{\\"Username\\":\\"bob\\",\\"Secret\\":\\"%%s\\"}"`))
	job := func(args ...string) slurm.Result {
		return c.Run(bob, "sh", append([]string{"-c", `PATH=$PATH:$HOME/sdk AWS_PROFILE=secret "$@"`, "sh"}, args...)...)
	}
	id := strings.TrimSpace(job("sbatch", "--parsable", "-pgood", "-oout", "--image="+ref, "--wrap", whichStep).Out)
	c.ranIn(id, bob.Home+"/out", "helper", 1)
	c.until(id, "Restarts=0 ")
	if got := job("srun", "-pgood", "--image="+ref, "sh", "-c", which); got.Code != 0 || !strings.HasSuffix(got.Out, " helper\n") {
		c.t.Errorf("srun: %+v", got)
	}
	c.prologCredentials()
}

// prologCredentials has a job without steps, whose owner has a helper in ~/.local/bin, below a directory of one of their groups.
func (c *cluster) prologCredentials() {
	r, ref := c.ownImage("groups")
	r.Protect("eve")
	home := c.Dir + "/home/project/eve"
	id, err := c.Shell(c.Ctl, fmt.Sprintf(`echo eve:x:4713:4713::%[1]s:/bin/sh >>/etc/passwd; echo project:x:4800:eve >>/etc/group
		mkdir -p %[1]s/.docker %[1]s/.local/bin; cd %[1]s; chgrp project ..; chmod 750 ..
		echo '{"credsStore": "site"}' >.docker/config.json
		printf '#!/bin/sh\nsleep 3; cat ~/login\n' >.local/bin/docker-credential-site; chmod +x .local/bin/*
		echo '{"Username": "eve", "Secret": "secret"}' >login; chown -R eve .
		HOME=$PWD TMPDIR=/tmp setpriv --reuid eve --regid 4713 --init-groups sbatch --parsable -pgood -oout --comment=image=%[2]s --wrap 'cat $MUSTER_ROOTFS/which'`, home, ref))
	c.must(err)
	c.same(c.finished(strings.TrimSpace(id), home+"/out"), "groups")
	text, err := c.Muster(c.Ctl, "report", strings.TrimSpace(id))
	if err != nil || !strings.Contains(text, "your credential helper was slow") {
		c.t.Errorf("the report of a prolog that waited for a helper: %v: %s", err, text)
	}

	// The agents run the prologs of all users.
	r, ref = c.ownImage("no-helper")
	r.Inject(registry.Match{Kind: registry.Manifest}, 1, registry.Delay(3*time.Second))
	id, out := c.submit(fmt.Sprintf("-N%d --image-host-script --image=%s", goodNodes, ref), "true")
	c.finished(id, out)
	text, err = c.Muster(c.Ctl, "report", id)
	if err != nil || strings.Contains(text, "credential helper") {
		c.t.Errorf("the report of a user without a helper: %v: %s", err, text)
	}
}

func (c *cluster) outages() {
	tests := map[string]func(*cluster){}
	for name, begin := range failures.Outages {
		tests[name] = func(c *cluster) {
			r, ref := c.ownImage("outage-" + name)
			begin(r)
			nodes := 1
			if name == "503" || name == "429" { // more than there are resolvers
				nodes = goodNodes
			}
			id, out := c.submit(fmt.Sprintf("-N%d --image=%s", nodes, ref), "echo script", whichStep)
			record := c.requeued(id, 1, "AdminComment=muster: image "+ref, "; the job is requeued and will try again", "ExcNodeList=(null)")
			if name == "429" && !strings.Contains(record, "too many requests") {
				c.t.Errorf("the rate limit is not named: %s", record)
			}
			if b, _ := os.ReadFile(out); len(b) > 0 {
				c.t.Errorf("the script has started: %s", b)
			}
			r.Repair()
			c.awaitRestart(id)
			c.ranIn(id, out, "outage-"+name, nodes)
		}
	}
	for name, command := range map[string]string{"srun": `srun "$@" sh -c "$0" >$OUT 2>&1`, "no-requeue": `sbatch --wait --no-requeue -o $OUT "$@" --wrap "srun sh -c '$0'"`} {
		tests[name] = func(c *cluster) {
			r, ref := c.ownImage("outage-" + name)
			failures.Outages["503"](r)
			out := filepath.Join(c.Users[0].Home, name)
			done := make(chan slurm.Result, 1)
			go func() {
				done <- c.Run(c.Users[0], "env", "OUT="+out, "sh", "-c", command, which, "-pgood", "--image="+ref)
			}()
			c.prints(out, "; retrying for up to 9m0s")
			r.Repair()
			if got := <-done; got.Code != 0 {
				c.t.Errorf("%+v", got)
			}
			c.prints(out, " outage-"+name+"\n")
		}
	}
	c.together(tests)
}

// longOutage begins after as many restarts for other reasons as hooks.retries allows. It has a node to itself, for hurry.
func (c *cluster) longOutage() {
	r, ref := c.ownImage("long")
	r.Inject(registry.Match{}, 0, registry.TooMany(time.Hour)) // the agent gives up at once
	id, _ := c.submit("-p p12 -w h12 --comment=none", "sleep 600")
	for n := 1; n <= 3; n++ {
		c.until(id, "JobState=RUNNING", "Reason=None")
		c.admin("scontrol", "requeue", id)
		c.requeued(id, n)
		if n == 3 {
			c.admin("scontrol", "update", "JobId="+id, "Comment=image="+ref)
		}
		c.hurry(id)
	}
	for i, minutes := range []int{2, 8, 32} {
		c.requeued(id, 4+i, fmt.Sprintf("[retry %d, ", i+1))
		times := strings.Fields(c.admin("env", "SLURM_TIME_FORMAT=%s", "squeue", "-hj", id, "-O", "SubmitTime,EligibleTime"))
		submitted, _ := strconv.Atoi(times[0]) // the last requeue
		eligible, _ := strconv.Atoi(times[1])
		if wait := eligible - submitted; wait <= minutes*60-60 || wait > minutes*60+60 {
			c.t.Errorf("retry %d waits %d s, want %d minutes", i+1, wait, minutes)
		}
		c.hurry(id)
	}
	c.until(id, "JobState=PENDING", " Priority=0 ", "Restarts=7 ", "the job is held: run 'scontrol release "+id+"'")
	c.ok("scontrol", "release", id)
}

// slowImage pushes a shell image that takes minutes to arrive, until its registry's rate is set to 0.
func (c *cluster) slowImage(name string) (*failures.Registry, string) {
	r := failures.NewRegistry(c.t, c.Lab)
	r.SetRate(32 << 10)
	return r, r.Ref(c.pushWith(name, []images.Entry{images.File("padding", strings.Repeat("x", 8<<20))}, "/bin/dash"))
}

func (c *cluster) lateOutage() {
	r, ref := c.slowImage("late")
	submitted := time.Now()
	id, out := c.submit("-N2 --image="+ref, whichStep)
	c.prints(out, "fetching, ")
	outageBegan := time.Now()
	failures.Outages["refused"](r)
	c.prints(out, "; retrying for up to 9m0s")
	outage := time.Since(outageBegan)
	r.SetRate(0)
	r.Repair()
	c.ranIn(id, out, "late", 2)
	c.until(id, "Restarts=0 ")
	text, err := c.Muster(c.Ctl, "report", "--json", "slurm-"+id)
	c.must(err)
	failures.CheckReportOfOutage(c.t, text, outage, time.Since(submitted))
}

// patienceEnds takes nine minutes with the default, so only 'make e2e-long' uses that.
func (c *cluster) patienceEnds() {
	h, patience := c.Hosts[5], 9*time.Minute
	if os.Getenv("MUSTER_LONG") == "" {
		patience = 20 * time.Second
		c.must(h.Stop())
		c.must(c.StartAgentsWith(c.t.Context(), map[string]string{"hooks.patience": patience.String()}, h))
	}
	r, ref := c.slowImage("patience")
	id, out := c.submit("-p p5 -w h5 --image="+ref, whichStep)
	c.prints(out, "fetching, ")
	failures.Outages["refused"](r)
	c.must(c.Await(c.t.Context(), patience+bound, "end of the step", func() bool {
		time.Sleep(time.Second)
		return !strings.Contains(c.admin("scontrol", "show", "job", id), "JobState=RUNNING")
	}))
	c.until(id, "JobState=FAILED", "Restarts=0 ")
	c.prints(out, "try again later")
	if os.Getenv("MUSTER_LONG") == "" {
		c.fails([]string{ref, "try again later"}, "srun", "-pp5", "-wh5", "--image="+ref, "sh", "-c", which)
	}
}

// avoids checks that the tasks of an array leave a broken node for h1, and what becomes of other jobs there.
func (c *cluster) avoids(h *lab.Host, cause string, code int) {
	ref, partition := c.shell("avoids-"+h.Name), "-pp"+h.Name[1:]
	if out, err := c.Muster(h, "health"); !strings.Contains(out, cause) || err == nil || !strings.HasSuffix(err.Error(), fmt.Sprint(" ", code)) {
		c.t.Errorf("muster health: %v: %s", err, out)
	}
	if out, err := c.Muster(c.Ctl, "status", "--hosts", "h1,"+h.Name); err == nil || !strings.Contains(out, "cannot stage images: "+h.Name+";") {
		c.t.Errorf("muster status: %v: %s", err, out)
	}
	array, out := c.submit(partition+" --array=1-2 --exclude=h2 --image="+ref, whichStep)
	required, _ := c.submit(partition+" -w "+h.Name+" --image="+ref, whichStep)
	both, _ := c.submit(partition+" -N2 --image="+ref, whichStep)
	for _, task := range []string{array + "_1", array + "_2"} {
		c.requeued(task, 1, "ExcNodeList=h[2,"+h.Name[1:]+"]", cause, "will run on other nodes [retry 0, ")
		c.hurry(task)
	}
	for _, id := range []string{required, both} { // they cannot do without the node
		c.requeued(id, 1, "ExcNodeList=(null)", cause, "[retry 1, ")
		c.cancel(id)
	}
	c.fails([]string{cause, "use another node"}, "srun", partition, "-w", h.Name, "--image="+ref, "sh", "-c", which)
	c.inService(h)
	c.until(array+"_1", "JobState=COMPLETED", "Restarts=1 ")
	c.ranIn(array+"_2", out, "avoids-"+h.Name, 2)
}

func (c *cluster) agentDown() {
	c.must(c.Hosts[6].Stop())
	c.avoids(c.Hosts[6], "no agent answers", 8)
}

func (c *cluster) cacheFull() {
	h := c.Hosts[7]
	c.must(h.Stop())
	c.root(h, "mount -t tmpfs -o size=16m,mode=700 cache "+h.Store())
	c.start(h)
	c.root(h, "! cat /dev/zero >"+h.Store()+"/other")
	c.avoids(h, "no space", 7)
}

func (c *cluster) breaksLate() {
	h := c.Hosts[8]
	r, ref := c.slowImage("breaks")
	id, out := c.submit("-p p8 --image="+ref, "echo script", whichStep+" 2>err.breaks || echo failed")
	c.prints(filepath.Join(c.Users[0].Home, "err.breaks"), "fetching, ")
	h.Kill()
	c.same(c.finished(id, out), "script", "failed")
	c.until(id, "Restarts=0 ")
	c.prints(filepath.Join(c.Users[0].Home, "err.breaks"), "no agent answers")
	r.SetRate(0)
	c.start(h)
}

// optionalStep has a healthy step beside those that fail. It uses a node whose agent gives up soon.
func (c *cluster) optionalStep() {
	h := c.Hosts[13]
	c.must(h.Stop())
	c.must(c.StartAgentsWith(c.t.Context(), map[string]string{"hooks.patience": "20s"}, h))
	r, down := c.ownImage("optional")
	failures.Outages["refused"](r)
	optional := "srun --overlap --image=%s true 2>/dev/null || echo failed"
	id, out := c.submit("-p p13 -w h13", "echo script; mkfifo optional",
		"srun --overlap --image="+c.shell("healthy")+" sh -c 'read _ <optional; "+which+"' 2>/dev/null &",
		fmt.Sprintf(optional, down), fmt.Sprintf(optional, c.Ref("missing")), "echo >optional; wait")
	c.same(c.finished(id, out), "script", "failed", "failed", "h13 healthy")
	c.until(id, "Restarts=0 ")
}

func (c *cluster) noFUSE() {
	h := c.Hosts[9]
	_, ref := c.slowImage("fuse") // the node is drained although it never gets as far as mounting
	c.root(h, "touch "+h.Dir+"/no-fuse; mount --bind "+h.Dir+"/no-fuse /dev/fuse; mount -o remount,ro,bind /dev/fuse")
	drained := func() {
		c.must(c.Await(c.t.Context(), bound, "drained node", func() bool {
			time.Sleep(poll)
			return c.admin("sinfo", "-hpp9", "-tdrained", "-o%N") == "h9\n"
		}))
	}
	id, _ := c.submit("-p p9 --image="+ref, whichStep)
	drained()
	c.requeued(id, 1, "/dev/fuse", "(node h9)")
	c.cancel(id)
	c.admin("scontrol", "update", "NodeName=h9", "State=resume")
	c.fails(nil, "srun", "-pp9", "-wh9", "--image="+ref, "sh", "-c", which)
	drained()
	c.root(h, "umount /dev/fuse")
	// If srun has ended the job before slurmd cancels it, slurmd reports the failed prolog every 15 s, which drains the node again.
	c.root(h, "pid=$(cat "+h.Dir+"/slurmd.pid); kill -KILL $pid; while kill -0 $pid 2>/dev/null; do sleep 0.1; done")
	c.must(c.StartNode(h))
	c.admin("scontrol", "update", "NodeName=h9", "State=resume")
}

// cancelled ends a job in its prolog, and one whose step has an image that the controller's agent knows nothing of.
func (c *cluster) cancelled() {
	r, ref := c.ownImage("cancelled")
	failures.Outages["stall"](r)
	inProlog, _ := c.submit("--image="+ref, whichStep)
	c.until(inProlog, "JobState=RUNNING")
	c.cancel(inProlog)
	inStep, out := c.submit("-N2", "srun --image="+ref+" sh -c '"+which+"'")
	c.prints(out, "waiting for the registry")
	c.cancel(inStep)
	for _, id := range []string{inProlog, inStep} {
		c.until(id, "JobState=CANCELLED", "Restarts=0 ") // it is COMPLETING until its nodes are free
	}
}

func (c *cluster) noPlugin() {
	h := c.Hosts[10]
	plugin, ref := filepath.Join(h.Dir, "spank_muster.so"), c.shell("plugin")
	c.must(os.Remove(plugin))
	id, out := c.submit("-p p10 -w h10 --image="+ref, "srun echo RAN")
	c.until(id, "JobState=FAILED")
	b, _ := os.ReadFile(out)
	for _, said := range []string{string(b), c.fails(nil, "srun", "-pp10", "-wh10", "--image="+ref, "echo", "RAN").Out} {
		if !strings.Contains(said, "plug-in is missing") || strings.Contains(said, "RAN") {
			c.t.Errorf("output: %s", said)
		}
	}
	c.inService(h)
}

// agentKilled reads a cached file without an agent, and one that only the next agent can fetch.
func (c *cluster) agentKilled() {
	h, mark := c.Hosts[11], filepath.Join(c.Users[0].Home, "killed")
	r := failures.NewRegistry(c.t, c.Lab)
	more := []images.Entry{images.File("padding", strings.Repeat("x", 64<<20)), images.File("last", "fetched\n"), images.File("more", strings.Repeat("y", 16<<20))}
	ref := r.Ref(c.pushWith("killed", more, "/bin/dash"))
	c.index("killed")
	r.SetRate(1 << 20)
	id, out := c.submit("-p p11 -w h11 --image="+ref,
		"mkfifo "+mark+"; srun -u sh -c '"+which+"; read go <"+mark+"; read w </which; echo cached $w; read w </last; echo $w'")
	c.prints(out, "h11 killed")
	h.Kill()
	c.root(c.Ctl, "echo >"+mark)
	c.prints(out, "cached killed")
	r.SetRate(0)
	c.start(h)
	c.same(c.finished(id, out), "h11 killed", "cached killed", "fetched")
	c.until(id, "Restarts=0 ")
}

func (c *cluster) incidentalComment() {
	r, down := c.ownImage("incidental")
	failures.Outages["refused"](r)
	for _, image := range []string{c.Ref("scans/0042"), down, "Scan(42).TIF", "./scans/0042.sif"} {
		id, out := c.submit("--comment='segmentation; image="+image+"'", `srun echo "plain$MUSTER_ROOTFS"`)
		c.same(c.finished(id, out), "plain")
		c.until(id, "Restarts=0 ")
	}
}

// TestComponentAvoidsNode has a cluster to itself: Slurm starts a heterogeneous job only on nodes that backfill has reserved.
func TestComponentAvoidsNode(t *testing.T) {
	onEachSlurm(t, slurm.Options{Nodes: 4}, func(c *cluster) {
		c.must(errors.Join(c.Nodes[0].Stop(), c.Nodes[1].Stop())) // Slurm may choose either
		id, out := c.batch("#SBATCH -x h[3-4] --image="+c.shell("component"), "#SBATCH hetjob", "#SBATCH -x h[1-2]", whichStep)
		other := c.Nodes[0]
		if strings.Contains(c.requeued(id+"+0", 1, "will run on other nodes"), "ExcNodeList=h[1,3-4]") {
			other = c.Nodes[1]
		}
		c.start(other)
		c.requeued(id+"+1", 1, "ExcNodeList=h[1-2]")
		c.hurry(id)
		c.ranIn(id+"+0", out, "component", 1)
	})
}

// TestImporterOutlastsOutage calls the importer as pyxis does.
func TestImporterOutlastsOutage(t *testing.T) {
	t.Parallel()
	c := newCluster(t, slurm.Options{Nodes: 1, Set: map[string]string{"origin.plain-http": `["*"]`}})
	r, ref := c.ownImage("imported")
	failures.Outages["503"](r)
	importer, done := c.Dir+"/etc/hooks/importer", make(chan slurm.Result, 1)
	go func() {
		done <- c.Run(c.Users[0], "srun", "sh", "-c", `head -c4 "$("$0" get "$1")"; "$0" release`, importer, "docker://"+strings.Replace(ref, "/", "#", 1))
	}()
	c.prints(c.Nodes[0].Log(), "stage-failed")
	r.Repair()
	if got := <-done; got.Code != 0 || got.Out != "hsqs" {
		t.Errorf("%+v", got)
	}
	c.clean()
}

// TestHealthCheckProgram runs the script that the manual gives.
func TestHealthCheckProgram(t *testing.T) {
	_, script, _ := strings.Cut(failures.Section(t, "admin/monitoring.md", "Health checks"), "```sh\n")
	script, _, _ = strings.Cut(script, "```")
	script = strings.NewReplacer("muster health", binary+" --config @DIR@/here/agent.yaml health",
		"#!/bin/sh\n", "#!/bin/sh\nexport SLURM_CONF=@DIR@/etc/slurm.conf\n[ -e @DIR@/up ] || exit 0\n").Replace(script)
	o := slurm.Options{Nodes: 2, Conf: "HealthCheckProgram=@DIR@/etc/health\nHealthCheckInterval=2\n", Files: map[string]string{"health": script}}
	onEachSlurm(t, o, func(c *cluster) {
		drained := func(want string) {
			c.must(c.Await(c.t.Context(), bound, "drained nodes "+want, func() bool {
				time.Sleep(poll)
				return regexp.MustCompile(want).MatchString(c.admin("sinfo", "-hN", "-tdrain", "-o%N %E"))
			}))
		}
		c.admin("scontrol", "update", "NodeName=h2", "State=drain", "Reason=fan")
		c.must(os.WriteFile(c.Dir+"/up", nil, 0o644))
		for _, h := range c.Nodes {
			c.must(h.Stop())
		}
		drained(`^h1 muster: no agent answers.*\nh2 fan\n$`)
		c.must(c.StartAgents(c.t.Context(), c.Nodes...))
		drained(`^h2 fan\n$`)
		c.admin("scontrol", "update", "NodeName=h1", "Reason=muster: left from before") // Slurm may keep one on a resumed node
		c.must(c.Nodes[0].Stop())
		drained(`^h1 muster: no agent answers.*\nh2 fan\n$`)
	})
}
