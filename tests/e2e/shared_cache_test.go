package e2e

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/parallelfs"
)

// cachePrelude marks shared/model as a cache, and puts the large file $W into it. The command "how FILE..." prints whether
// muster serves each. "meanwhile CHANGE" reads $W, has another process run CHANGE, and prints how $W begins then.
const cachePrelude = `
	export MUSTER_SHARED_DIRS=cache=$S/model W=$S/model/sub/weights; yes old | head -c 9M >$W
	export how='stat -f -c %T "$@" | sed "s/^fuse.*/served/; t; s/.*/original/" | xargs'
	x() { $MUSTER host-exec "$@"; }; how() { x sh -c "$how" - "$@"; }
	meanwhile() {
		yes old | head -c 9M >$W; rm -f began go; mkfifo began go
		x sh -c 'cat $W >/dev/null; echo >began; read a <go; head -1 $W 2>&1 | sed "s/.*: //"' 2>/dev/null &
		read a <began; eval "$1"; echo >go; wait
	}
`

func TestSharedCache(t *testing.T) {
	for name, tt := range map[string]struct {
		script string
		want   []string
	}{
		"writes reach the original on every route": {
			`
			eval "$($MUSTER activate)"; export APPTAINER_CACHEDIR=/proc/none APPTAINER_TMPDIR=/proc/none; cd /
			use='echo $0 >>$1.lock; case $(stat -f -c %T $1) in fuse*) read line <$1; echo $line served; esac'
			x sh -c "$use" host $W
			$MUSTER run --entrypoint sh $IMAGE -c "$use" run $W
			singularity -q exec --contain $IMAGE sh -c "$use" wrapper $W
			xargs <$W.lock; flock $W.lock $MUSTER host-exec flock -n $W.lock true || echo locked`,
			[]string{"old served", "old served", "old served", "host run wrapper", "locked"},
		},
		"only finished large files are covered": {
			`
			cd $S/model; ln $W second; ln $W blob.incomplete; ln -s $W link; cp $W secret; mkdir closed; chmod 0 secret closed
			how $W second link . f blob.incomplete secret
			x $MUSTER host-exec grep -c "$S/model.*fuse.muster" /proc/self/mountinfo`,
			[]string{"served served served original original original original", "2"},
		},
		"no large files": {`rm $W; x sh -c 'echo new >$W'; cat $W`, []string{"new"}},
		"changing a covered file fails": {
			`
			echo new >new; for c in 'mv new $W' 'rm $W' 'chmod 600 $W' 'echo >>$W' 'ln $W $W.2'; do x sh -c "$c" 2>&1 | sed 's/.*: //'; done
			cat new; head -1 $W`,
			[]string{
				"Device or resource busy", "Device or resource busy", "Read-only file system", "Read-only file system",
				"Invalid cross-device link", "new", "old",
			},
		},
		"others change a covered file": {
			`
			meanwhile 'echo new >new; mv new $W'; meanwhile 'rm $W'; meanwhile 'chmod 600 $W; touch $W'
			meanwhile 'echo >>$W'; meanwhile 'touch -r $W time; echo new 1<>$W; touch -r time $W'`,
			[]string{"new", "No such file or directory", "old", "Stale file handle", "Stale file handle"},
		},
		"an open file keeps its bytes or fails": {
			`
			mkfifo opened changed
			for change in 'echo new 1<>$W' 'echo new >new; mv new $W' 'rm $W'; do
				head -c 9M /dev/urandom | tee expected >$W
				x sh -c 'exec <$W; echo >opened; read go <changed; cmp -s - expected; echo $?' 2>/dev/null &
				read go <opened; eval "$change"; echo >changed; wait $!
			done`,
			[]string{"2", "0", "0"}, // cmp exits with 1 for other bytes, and with 2 for a read error
		},
		"files change during the listing": {
			`
			cp $W large; (cd $S/model; until test -e stop; do mkdir d{1..40}; touch t{1..40}; ln ../../large d1/w; rm -r d* t*; done) &
			for i in 1 2 3; do how $W; done; touch $S/model/stop; wait`,
			[]string{"served", "served", "served"},
		},
		"more large files than are covered": {
			`
			perl -e 'link $ENV{W}, "$ENV{W}$_" for 1..4200'
			x sh -c 'grep -c "$W.*fuse.muster" /proc/self/mountinfo; cmp ${W}2000 ${W}999'`,
			[]string{"4096"},
		},
	} {
		t.Run(name, func(t *testing.T) { newApptainerUser(t).expectShared(cachePrelude+tt.script, tt.want...) })
	}
}

func TestSharedCacheIsNeverStaleOnAnyFileSystem(t *testing.T) {
	onEachFileSystem(t, coreutilsImage(t), func(t *testing.T, s cacheSite, _ *parallelfs.FS) {
		r := s.mustBash(`mkdir $SERVER/c; for f in kept replaced overwritten; do yes old | head -c 9M >$SERVER/c/$f; done
			$MUSTER host-exec --shared-dirs cache=$FS0/c sh -c 'cd $FS0/c; grep -c "$PWD/.*fuse.muster" /proc/self/mountinfo
				cat * >/dev/null; echo written >lock
				cd $FS1/c; echo new >new; mv new replaced; echo new 1<>overwritten
				cd $FS0/c; head -1 kept; for f in replaced overwritten; do head -1 $f || echo refused; done'
			cat $SERVER/c/lock`)
		if got := strings.Join(strings.Fields(r.stdout), " "); got != "3 old new refused written" {
			t.Errorf("the job prints %q\n%s", got, r.stderr)
		}
	})
}
