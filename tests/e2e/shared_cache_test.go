package e2e

import (
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/parallelfs"
)

// cachePrelude marks shared/model as a cache, and puts the large file $W into it. The command "how FILE..." prints whether
// muster serves each. "meanwhile CHANGE" reads $W, has another process run CHANGE, and prints how $W begins then. Its $W
// ends within a page, so that appending changes a page that has been served.
const cachePrelude = `
	export MUSTER_SHARED_DIRS=cache=$S/model W=$S/model/sub/weights; yes old | head -c 9M >$W
	export how='stat -f -c %T "$@" | sed "s/^fuse.*/served/; t; s/.*/original/" | xargs'
	x() { $MUSTER host-exec "$@"; }; how() { x sh -c "$how" - "$@"; }
	meanwhile() {
		yes old | head -c 9500000 >$W; rm -f began go; mkfifo began go
		x sh -c 'cat $W >/dev/null; echo >began; read a <go; head -1 $W 2>&1 | sed "s/.*: //"' 2>/dev/null &
		read a <began; eval "$1"; echo >go; wait
	}
`

// whileOpen defines "while_open BYTES CHANGE". A job opens a new $W and reads BYTES of it, another process runs CHANGE, and the
// job compares the whole file with a descriptor that was opened without muster. The file is larger than the read-ahead.
const whileOpen = `
	while_open() {
		rm -f $W $W.? opened changed; mkfifo opened changed; yes $RANDOM | head -c 96M >$W
		$MUSTER host-exec sh -c 'exec 3<$W 4<$W; grep -q "$W.*fuse.muster" /proc/self/mountinfo || echo uncovered
			head -c $0 <&4 >/dev/null; echo >opened; read go <changed
			got=$(md5sum <&3) || exec echo failed; test "$got" = "$(md5sum)" && echo same || echo differs' $1 <$W 2>>said &
		read go <opened; eval "$2"; echo >changed; wait $!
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
		// The node follows such a change, unless it had cached the whole file before the first read.
		"others append after a whole page": {
			`
			mkfifo began go; x sh -c 'cat $W >/dev/null; echo >began; read a <go; tail -1 $W >last 2>&1' 2>/dev/null &
			read a <began; echo more >>$W; echo >go; wait; grep -cx 'more\|.*: Stale file handle' last`,
			[]string{"1"},
		},
		"an open file outlives changes by others": {
			whileOpen + `
			for change in 'touch $W' 'chmod 0 $W' 'ln $W $W.2' 'mv $W $W.3' 'echo new >new; mv new $W' 'rm $W' 'echo more >>$W' \
				'truncate -s 90M $W' 'echo new | dd of=$W bs=1M seek=95 conv=notrunc status=none'; do
				while_open 1 "$change"
			done | uniq -c | xargs`,
			[]string{"9 same"},
		},
		"an open file is rewritten": {
			whileOpen + `
			for size in 96M 100000001 200000001 5; do while_open 0 "yes new | head -c $size >$W"; done
			while_open 1 'yes new | head -c 96M >$W'`,
			[]string{"same", "same", "same", "same", "failed"},
		},
		"the server is replaced": {
			`
			restart() {
				for pid in $(find /proc/[0-9]*/fd -lname "$W*" 2>/dev/null | cut -d/ -f3 | uniq); do
					grep -qa '^muster-mountd.server' /proc/$pid/cmdline && kill -KILL $pid && echo killed
				done
			}
			mkdir mnt
			for change in 'touch $W' 'yes new | head -c 9M >$W'; do
				yes old | head -c 9M >$W; $MUSTER mount large-files:$S/model mnt >said 2>&1 || cat said
				x cat $W >/dev/null; eval "$change"
				{ rm $W; restart; uniq 2>/dev/null || echo failed; } <mnt/sub/weights
				$MUSTER umount mnt
			done`,
			[]string{"killed", "old", "killed", "failed"},
		},
		"a file is touched before it is opened": {
			`
			mkfifo began go; x sh -c 'echo >began; read a <go; uniq $W; dd if=$W iflag=direct bs=4 skip=1025 count=1 status=none' &
			read a <began; touch $W; echo >go; wait`,
			[]string{"old", "old"},
		},
		"files change during the listing": {
			`
			cp $W large; (cd $S/model; until test -e stop; do mkdir d{1..40}; touch t{1..40}; ln ../../large d1/w; rm -r d* t*; done) &
			for i in 1 2 3; do how $W; done; touch $S/model/stop; wait`,
			[]string{"served", "served", "served"},
		},
		"more large files than can be open": {
			`
			perl -e 'link $ENV{W}, "$ENV{W}$_" for 1..300'; yes | head -c 10M >${W}z; ulimit -n 256
			for cache in cold warm; do x sh -c 'head -qc1 $W* | wc -c'; done; how ${W}z ${W}99
			ln $W $S/data/w; x --shared-dirs cache=$S/model:cache=$S/data sh -c 'head -qc1 $W* $0 | wc -c' $S/data/w`,
			[]string{"302", "302", "served original", "303"},
		},
		"more read-only files than can be open": {
			`
			for i in {1..60}; do head -c 1M $W >$W$i; done; ulimit -n 256
			x --shared-dirs $S/model sh -c 'head -qc1 $W* | wc -c'
			mkdir mnt; $MUSTER mount $S/model mnt 2>&1 | grep -o 'limit of 256 open files'; $MUSTER umount mnt`,
			[]string{
				"muster: reading the original of $S/model: the limit of 256 open files (ulimit -Hn) is too low to serve all files",
				"61", "limit of 256 open files",
			},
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

func TestSharedCacheOutlivesChangesByAnotherNode(t *testing.T) {
	onEachFileSystem(t, coreutilsImage(t), func(t *testing.T, s cacheSite, _ *parallelfs.FS) {
		r := s.mustBash(whileOpen + `mkdir $FS0/c; export MUSTER_SHARED_DIRS=cache=$FS0/c
			W=$FS0/c/a while_open 1 'touch -d tomorrow $FS1/c/a'
			W=$FS0/c/b while_open 1 'echo new >$FS1/c/new; mv $FS1/c/new $FS1/c/b'
			W=$FS0/c/c while_open 1 'rm $FS1/c/c'; cat said >&2`)
		if r.stdout != "same\nsame\nsame\n" {
			t.Errorf("the jobs print %q\n%s", r.stdout, r.stderr)
		}
	})
}
