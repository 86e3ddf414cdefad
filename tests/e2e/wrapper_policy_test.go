package e2e

import (
	"fmt"
	"os"
	"testing"
)

func TestPolicyIsNotBlamedForAMissingImage(t *testing.T) {
	t.Parallel()
	newApptainerUser(t).mustBash(activate + `export MUSTER_POLICY_COMMAND=/bin/false MUSTER_APPTAINER=
		fails() { said=$(apptainer exec "$1" true 2>&1) && exit 1; echo "$said" >&2; echo "$said" | grep -q "$2"; }
		fails $IMAGE policy.command && fails $IMAGE-typo '^muster: image .*not found' && fails ./none.sif '^muster: .*no such file'`)
}

func TestPolicyOutlastsAnUnusableFile(t *testing.T) {
	t.Parallel()
	u, admin := newApptainerUser(t), newHost(t, 0)
	const script = `cd "$0"; mkdir etc; mount -t tmpfs etc etc; mkdir etc/up etc/work
		mount -t overlay -o lowerdir=/etc,upperdir=etc/up,workdir=etc/work etc /etc; mount -t tmpfs -o mode=755 run /run
		mkdir -p /etc/muster; file=/etc/muster/agent.yaml
		start() { env -i -C / "$@" bash -c 'eval "$("$MUSTER" activate)"; apptainer exec /bin/true true' 2>&1 | tee -a /dev/stderr; }
		refused() { start "$@" | grep "refused by the site's.*$file"; }
		printf 'policy:\n  command: /bin/false\n' >$file
		chmod 600 $file; refused "$@"; refused "$@" env MUSTER_APPTAINER=off
		chmod 644 $file; sed -i s/command/comand/ $file; refused "$@"
		printf 'cores: 1\n---\npolicy: {command: /bin/false}\n' >$file; refused "$@"
		ln -sf /unmounted/agent.yaml $file; refused "$@"`
	asUser := append(u.command().Env[len(os.Environ()):], "MUSTER_AGENT_SOCKET=", "setpriv", "--clear-groups", fmt.Sprint("--reuid=", u.user), fmt.Sprint("--regid=", u.user))
	r := admin.program("unshare", append([]string{"--mount", "--net", "bash", "-ec", script, admin.dir}, asUser...)...)
	if r.code != 0 {
		t.Errorf("%+v", r)
	}
}

func TestConversionAsksThePolicyOnce(t *testing.T) {
	t.Parallel()
	newApptainerUser(t).mustBash(activate + `set -ex; export MUSTER_POLICY_COMMAND=$PWD/policy
		for code in 1 0; do
			printf '#!/bin/sh\necho >>%s/asked; exit %s\n' $PWD $code >policy; chmod +x policy
			for verb in pull build; do
				: >asked; apptainer $verb $verb.sif $IMAGE && got=0 || got=1
				test "$got $(wc -l <asked)" = "$code 1"
			done
		done`)
}

func TestPolicyGetsThePathOfAnArchive(t *testing.T) {
	t.Parallel()
	newApptainerUser(t).mustBash(activate + `set -ex; export MUSTER_POLICY_COMMAND=$PWD/policy
		printf '#!/bin/sh\necho "got $1."; exit 1\n' >policy; chmod +x policy; touch app
		for name in docker-archive:app docker-archive://app:a:1 oci-archive:$PWD/app oci:app:1; do
			apptainer exec $name true 2>&1 | grep -F "got $PWD/app."
			apptainer build a.sif $name 2>&1 | grep -F "got $PWD/app."
		done`)
}

// The real program removes ".." lexically, and takes no argument with a transport for a file of that name.
func TestPolicyIsNotAskedAboutAnotherFile(t *testing.T) {
	t.Parallel()
	newApptainerUser(t).mustBash(activate + `set -ex; export MUSTER_POLICY_COMMAND=$PWD/policy MUSTER_APPTAINER=off
		printf '#!/bin/sh\necho "got $1."; exit 1\n' >policy; chmod +x policy
		mkdir -p site/sub http:/127.0.0.1:1; touch site/app.sif app.sif http:/127.0.0.1:1/app.sif; ln -s site/sub link
		apptainer exec link/../app.sif true 2>&1 | grep -F 'follows a symbolic link'
		apptainer exec http://127.0.0.1:1/app.sif true 2>&1 | grep -F 'got http://127.0.0.1:1/app.sif.'
		apptainer exec http://127.0.0.1:1/site/../app.sif true 2>&1 | grep -F 'name it without'`)
}

// Apptainer opens these names as files. Only SingularityCE knows oci-sif:, and only other versions may know the last transport.
func TestPolicyGetsBothReadingsOfAName(t *testing.T) {
	t.Parallel()
	newApptainerUser(t).mustBash(activate + `set -ex; export MUSTER_POLICY_COMMAND=$PWD/policy MUSTER_APPTAINER=off
		printf '#!/bin/sh\necho "got $1."; case $1 in /*) exit 1; esac\n' >policy; chmod +x policy
		mkdir instance:; touch instance:/app.sif instance:/app.def
		apptainer exec instance:/app.sif true 2>&1 | grep -F "got $PWD/instance:/app.sif."
		apptainer build out.sif instance://app.def 2>&1 | grep -F "got $PWD/instance:/app.def."
		printf '#!/bin/sh\necho "got $1."; case $1 in /site/*) exit 0; esac; exit 1\n' >policy
		mkdir -p oci-sif:/site; touch oci-sif:/site/app.sif app:1.0.sif
		apptainer exec oci-sif:/site/app.sif true 2>&1 | grep -F "got $PWD/oci-sif:/site/app.sif."
		apptainer exec oci-sif:app:1.0.sif true 2>&1 | grep -F "got $PWD/app:1.0.sif."
		printf '#!/bin/sh\necho "$1" >'"$PWD"'/asked; exit 1\n' >policy
		if apptainer exec future:/app.sif true; then exit 1; fi
		grep -Fx future:/app.sif asked`)
}

func TestPolicyGetsTheImageThatIsPulled(t *testing.T) {
	t.Parallel()
	newApptainerUser(t).mustBash(activate + `set -ex; export MUSTER_POLICY_COMMAND=$PWD/policy; multi=` + image(t, "multi-arch") + `
		printf '#!/bin/sh\necho "got $4."; exit 1\n' >policy; chmod +x policy
		digest() { skopeo inspect --tls-verify=false --raw docker://$multi | grep -o "sha256:[0-9a-f]*" | while read d; do
			skopeo inspect --tls-verify=false --config docker://${multi%:*}@$d | grep -q "\"architecture\": \"$1\"" && echo $d; done | head -1; }
		amd=$(digest amd64) arm=$(digest arm64); test -n "$amd" -a -n "$arm"
		gets() { want=$1; shift; "$@" 2>&1 | grep -F "got $want."; }
		gets $amd apptainer build --arch amd64 a.sif docker:$multi
		gets $arm apptainer build --arch arm64 a.sif docker://$multi
		gets $arm apptainer pull --arch arm64v8 a.sif docker://$multi
		gets $arm env APPTAINER_PULL_ARCH=arm64 apptainer pull a.sif docker://$multi
		printf '#!/bin/sh\ntest $4 = %s\n' $arm >policy
		apptainer build --sandbox --arch arm64 root docker://$multi; grep arm64 root/arch`)
}
