package routes

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
)

func (s *sites) policyCommand() string { return s.dir + "/policy/command" }

// writePolicyCommand installs a policy that allows all images, except those for which guard has made a directory.
func (s *sites) writePolicyCommand() error {
	const script = `#!/bin/sh
own=${0%/*}/${1##*/}
[ -e "$own/verify" ] || exit 0
echo "$3" >>"$own/asked"
exec "$own/verify" "$@"
`
	return errors.Join(os.Mkdir(s.dir+"/policy", 0o755), os.WriteFile(s.policyCommand(), []byte(script), 0o755))
}

// guard signs an image with a new key, and puts it under the policy that the manual shows. It returns the directory of the signatures.
func (s *source) guard() string {
	c, dir := s.c, s.c.site.dir+"/policy/"+s.name
	const sign = `mkdir -m 755 "$0"; cd "$0"; mkdir -m 700 key; export GNUPGHOME=/proc/$$/cwd/key; trap 'gpgconf --kill all' EXIT
		gpg -q --batch --passphrase '' --quick-gen-key site ed25519 2>/dev/null; gpg --export >pubring.gpg
		gpg -k --with-colons 2>/dev/null | awk -F: '/^fpr/ { print $10 }' >fingerprint
		skopeo inspect --tls-verify=false --raw "docker://$1" >manifest; digest=$(skopeo manifest-digest manifest)
		skopeo standalone-sign -o "$digest.sig" manifest "${2%:*}@$digest" "$(cat fingerprint)"
		mv manifest "$digest.json"; install -m 666 /dev/null asked`
	if out, err := exec.Command("sh", "-ec", sign, dir, c.site.directRef(s.name), s.image).CombinedOutput(); err != nil {
		c.fatalf("signing: %v: %s", err, out)
	}
	example := regexp.MustCompile("#!/bin/sh -e\n[^`]+").FindString(readFile("../../../docs/admin/security.md"))
	local := strings.NewReplacer("/etc/muster/signatures", dir, "KEY_FINGERPRINT", strings.TrimSpace(readFile(dir+"/fingerprint")))
	c.must(os.WriteFile(dir+"/verify", []byte(local.Replace(example)), 0o755))
	return dir
}

// policyDecides checks that a signed image runs, and that an unsigned one does not, even if it is cached.
func policyDecides(c *cell) {
	c.part("with a wrong attached index", func() { approvalNamesFiles(c) })
	src := c.newSource(small)
	dir := src.guard()
	c.runJob(src, stepOptions{warmUp: true}, src.early, src.late)
	if c.route.scheduler == containerdName {
		c.omit("containerd has no jobs, and asks for no image that it has")
		src.writeNewVersion()
		expectRefusal(c, src)
		return
	}
	if asked := strings.Fields(readFile(dir + "/asked")); len(asked) != 1 {
		c.errorf("the policy was asked for the users %q", asked)
	}
	if c.route.name == "wrapper" {
		c.mustRun(c.hosts[0], `PATH=$PATH:$APPTAINER_DIR/bin; eval "$(muster activate)"; muster run --runtime apptainer `+src.image+" /bin/sh -c :")
		c.mustRun(c.hosts[0], `set -e; PATH=$PATH:$APPTAINER_DIR/bin; eval "$(muster activate)"; image=docker://`+src.image+`
			apptainer pull first.sif $image; apptainer exec "$(apptainer exec $image /bin/sh -c 'echo $APPTAINER_CONTAINER')" /bin/sh -c :
			MUSTER_APPTAINER=off apptainer pull $image; rm first.sif "$(basename $image | tr : _).sif"`)
	}
	c.must(exec.Command("sh", "-c", `rm "$0"/*.sig`, dir).Run())
	c.part("cached", func() { expectRefusal(c, src) })
	if c.route.name == "wrapper" {
		for _, line := range []string{"MUSTER_APPTAINER=off apptainer exec docker://%s true", "apptainer pull docker://%s"} {
			out, err := c.site.run(c.user, c.hosts[0], `PATH=$PATH:$APPTAINER_DIR/bin; eval "$(muster activate)"; `+fmt.Sprintf(line, src.image))
			if err == nil || !strings.Contains(out, "it is not signed") {
				c.errorf("%s: %s", line, out)
			}
		}
	}
	if c.route.jobOptions != nil {
		c.part("with other credentials in the environment", func() { expectHold(c, src) })
	}
	src.writeNewVersion()
	c.hosts = c.hosts[:1]
	c.part("on a single node", func() { expectRefusal(c, src) })
}

func expectRefusal(c *cell, src *source) {
	const reason = "policy.command: it is not signed"
	j := c.submit(src)
	s := j.start(stepOptions{})
	told := s.output
	if c.route.jobOptions != nil { // the job is held
		told = func() string { return s.output() + c.mustRun(c.site.login, "scontrol show job "+j.id()) }
		c.await("the refusal", func() bool { return s.started() > 0 || strings.Contains(told(), reason) })
	} else {
		c.await("the refusal", func() bool { return s.started() > 0 || s.status() != "" })
	}
	if s.started() > 0 || s.status() == "0" || !strings.Contains(told(), reason) || strings.Contains(told(), "docker login") {
		c.errorf("%d tasks started, with exit code %q: %s", s.started(), s.status(), told())
	}
}

// expectHold submits a job whose steps may find credentials that its prolog cannot. These would not change the policy's answer.
func expectHold(c *cell, src *source) {
	id := c.mustRun(c.site.login, fmt.Sprintf("XDG_CONFIG_HOME=$HOME/.config sbatch --parsable -o /dev/null -w %s %s --wrap true",
		c.hosts[0].Name, c.route.jobOptions(src)))
	defer c.mustRun(c.site.login, "scancel "+id)
	var shown string
	c.await("the job to be held or to end", func() bool {
		shown = c.mustRun(c.site.login, "scontrol show job "+id)
		return strings.Contains(shown, "AdminComment=") || strings.Contains(shown, "JobState=COMPLETED")
	})
	if !strings.Contains(shown, "Priority=0 ") || !strings.Contains(shown, "it is not signed") {
		c.errorf("the job is not held for the policy's reason: %s", shown)
	}
}

// digestNamesFiles checks that a wrong attached index changes no image that is named by its digest, also after a start by its tag.
func digestNamesFiles(c *cell) {
	src := c.newSource(large).withWrongIndex()
	c.runJob(src, stepOptions{}, src.version, src.late)
	if c.route.name == "wrapper" || c.route.scheduler == containerdName { // these take no tag beside a digest
		src.image = strings.TrimSuffix(src.image, ":latest")
	}
	src.image += "@" + src.digest
	c.runJob(src, stepOptions{}, src.early, src.late)
}

// approvalNamesFiles is digestNamesFiles for a tag whose digest the policy has approved.
func approvalNamesFiles(c *cell) {
	src := c.newSource(large).withWrongIndex()
	src.guard()
	c.runJob(src, stepOptions{}, src.early, src.late)
}
