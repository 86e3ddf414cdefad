package e2e

import (
	"regexp"
	"strings"
	"testing"
)

// sharedPrelude makes shared/model and shared/data. Its command "look DIR..." prints for each directory the content of its file f,
// and whether muster serves it.
const sharedPrelude = `
	mkdir -p shared/model/sub shared/data; echo m >shared/model/f; echo s >shared/model/sub/f; echo d >shared/data/f
	S=$PWD/shared; export MUSTER_SHARED_DIRS=$S/model MUSTER_AGENT_SOCKET=$PWD/none MUSTER_ORIGIN_PLAIN_HTTP='*'
	export look='for d; do case $(stat -L -c %d "$d"):$(stat -f -c %T "$d") in '$(stat -c %d .)':*) how=original;; *:fuse*) how=served;; *) how=original;; esac; echo "$(cat "$d/f") $how"; done'
	exec 2>&1
`

// progressLine matches the progress messages that muster prints during a slow start. On a busy machine, any test may see these messages.
var progressLine = regexp.MustCompile(`(?m)^muster: \S+: (resolving|looking for an index|downloading whole|building file system|opening$).*\n`)

// expectShared runs sharedPrelude and then script, and compares the output with want. In want, $S stands for the shared directory's path.
func (u apptainerUser) expectShared(script string, want ...string) {
	u.t.Helper()
	dir := tempDir(u.t, u.user)
	got := strings.ReplaceAll(u.bash(dir, sharedPrelude+script).stdout, dir+"/shared", "$S")
	got = progressLine.ReplaceAllString(got, "")
	if got != strings.Join(want, "\n")+"\n" {
		u.t.Errorf("%s\nprints\n%swant\n%s", script, got, strings.Join(want, "\n"))
	}
}

func TestRunNamesTheLimitOnOpenFiles(t *testing.T) {
	newApptainerUser(t).expectShared(`
		unset MUSTER_SHARED_DIRS; ulimit -n 512
		run() { $MUSTER run --entrypoint sh $IMAGE -c 'echo started' 2>&1 | grep -o -e started -e 'limit of 512 open files' | uniq; }
		run 507</dev/null; run 510</dev/null`,
		"started", "limit of 512 open files")
}

func TestPipDoesNotFallBackFromASharedEnvironment(t *testing.T) {
	newApptainerUser(t).expectShared(`
		show='echo ${PIP_USER-unset}'; export APPTAINER_CACHEDIR=/proc/none APPTAINER_TMPDIR=/proc/none
		$MUSTER host-exec sh -c "$show"; $MUSTER run --entrypoint sh $IMAGE -c "$show"
		eval "$($MUSTER activate)"; singularity -q exec $IMAGE sh -c "$show"
		PIP_USER=1 $MUSTER host-exec sh -c "$show"; $MUSTER host-exec --shared-dirs cache=$S/model sh -c "$show"`,
		"0", "0", "0", "1", "unset")
}

func TestSharedDirsOfRun(t *testing.T) {
	u := newApptainerUser(t)
	const run = `run() { $MUSTER run --entrypoint sh "${@:2}" $IMAGE -c "$look" - $1; }` + "\n"
	u.expectShared(run+`
		run "$S/model /elsewhere /sub /parent/model /parent/data" -b $S/model:/elsewhere,$S/model/sub:/sub,$S:/parent
		PMI_RANK=0 run "$S/model /other" -b $S/data:$S/model,$S/model:/other
		ln -s shared/data link; run "$PWD/link $S/data" --shared-dirs link/
		run "$S/model" -b $S:$S:bind`,
		"m served", "m served", "s served", "m served", "d original",
		"d original", "m served",
		"d served", "d served",
		"muster: reading the original of $S/model: the bind mount $S:$S is not recursive", "m original")
}

func TestSharedDirsOfTheWrapper(t *testing.T) {
	newApptainerUser(t).expectShared(`
		eval "$($MUSTER activate)"; export APPTAINER_CACHEDIR=/proc/none APPTAINER_TMPDIR=/proc/none
		mkdir 'shared/a, b'; echo c >'shared/a, b/f'; cd /; export MUSTER_SHARED_DIRS="$S/model:$S/a, b"
		singularity -q exec --contain --bind $S/model,$S:/parent $IMAGE sh -c "$look" - $S/model "$S/a, b" /parent/{model,data}
		singularity -q exec --contain $IMAGE sh -c "$look; exit 7" - $S/model; echo $?`,
		"m served", "c served", "m served", "d original", "m served", "7")
}

func TestWrapperAddsNoBindMountThatHarms(t *testing.T) {
	newApptainerUser(t).expectShared(`
		eval "$($MUSTER activate)"; export APPTAINER_CACHEDIR=/proc/none APPTAINER_TMPDIR=/proc/none
		mkdir -p home/model; echo mine >home/model/f; H=$PWD/home; cd /; export APPTAINER_NO_MOUNT=tmp # which would hide a home below it
		singularity -q exec --home $H:$S $IMAGE cat $S/model/f
		APPTAINER_HOME=$H:$S singularity -q exec $IMAGE cat $S/model/f
		singularity -q exec --no-home --home $H:$S $IMAGE cat $S/model/f
		singularity -q exec --contain --scratch $S/model $IMAGE sh -c "echo scratch >$S/model/f; cat $S/model/f"
		mkdir $S/$'\xff'; MUSTER_SHARED_DIRS=$S/$'\xff' singularity -q exec --contain $IMAGE echo started 2>/dev/null`,
		"mine", "mine", "m", "scratch", "started")
}

func TestBindVariablesOfRunHideASharedDirectory(t *testing.T) {
	newApptainerUser(t).expectShared(`
		mkdir -p other/model; echo other >other/model/f
		run() { $MUSTER run --dialect apptainer --entrypoint sh $IMAGE -c "$look" - "$@"; }
		APPTAINER_BIND=$S/data:$S/model,$S/model:/m run $S/model /m
		SINGULARITY_BINDPATH=$PWD/other:$S run $S/model
		APPTAINER_BIND=$S/data:$S/model/sub run $S/model $S/model/sub`,
		"d original", "m served", "other original", "m served", "d original")
}

func TestSiteBindsOfRunHideASharedDirectory(t *testing.T) {
	newApptainerUser(t).expectShared(`
		mkdir -p other/model; echo other >other/model/f
		run() { $MUSTER run --entry --entrypoint sh "$@" $IMAGE -c "$look" - $S/model; }
		MUSTER_ENTRY_BINDS=$S/data:$S/model run
		MUSTER_ENTRY_BINDS=$PWD/other:$S run
		MUSTER_ENTRY_BINDS=$S run
		MUSTER_ENTRY_BINDS=/missing:$S run
		run -b /missing:$S:nofail`,
		"d original", "other original", "m served", "m served", "m served")
}

func TestWrapperHidesNoMountOfTheSite(t *testing.T) {
	newApptainerUser(t).expectShared(`
		eval "$($MUSTER activate)"; export APPTAINER_CACHEDIR=$PWD/cache APPTAINER_NO_MOUNT=tmp
		mkdir -p other/model; echo other >other/model/f; W=$PWD; cd /
		site() { printf 'bind path = %s\n' "$1" /etc/hosts >$W/site.conf; singularity -q -c $W/site.conf exec $3 $IMAGE sh -c "$look" - $2; }
		site $S/data:$S/model $S/model
		site "/etc/localtime, $W/other:$S/" $S/model
		site $S/data:$S/model/sub $S/model/sub
		site $S $S/model
		site $S/data $S/model
		for skip in -c -C --compat --no-mount=bind-paths --no-mount=home,$S/model; do site $S/data:$S/model $S/model $skip; done | uniq -c | xargs
		MUSTER_SHARED_DIRS=$S:$S/model site $W/other:$S/data $S/model
		for rules in 'user bind control = no' $'enable overlay = no\nenable underlay = no'; do
			echo "$rules" >$W/site.conf; singularity -c $W/site.conf exec --no-home $IMAGE echo started 2>&1 | grep -e ^started -e $S
		done
		singularity -q exec --scratch $S/model/sub $IMAGE sh -c "echo scratch >$S/model/sub/f; cat $S/model/sub/f"`,
		"d original", "other original", "d original", "m served", "m served", "5 m served", "m served", "started", "started", "scratch")
}

// The reader's lock on the original has to wait for the writer, so it ends with flock's exit code for a conflict.
func TestSharedDirUnderAWritersLock(t *testing.T) {
	newApptainerUser(t).expectShared(`
		head -c 8M /dev/urandom >$S/model/data
		try() { $MUSTER host-exec flock -s -n -E 7 $S/model/data true 9<&- 2>said; echo $? $(grep -c 'original.*write lock' said); }
		exec 9<$S/model/data; flock -x 9
		try; MUSTER_SHARED_DIRS=cache=$S/model try
		flock -s 9; try; $MUSTER --quiet host-exec sh -c "$look" - $S/model`,
		"7 1", "7 0", "0 0", "m served")
}

func TestSharedDirInMemoryIsNotServed(t *testing.T) {
	newApptainerUser(t).expectShared(`
		export S MUSTER; unshare -cm --keep-caps sh -ec 'mount -t tmpfs -o size=1m none $S/model; echo t >$S/model/f
			$MUSTER host-exec sh -c "$look" - $S/model'`,
		"muster: reading the original of $S/model: it is in this node's memory, where writes through a mapping cannot be detected", "t original")
}
