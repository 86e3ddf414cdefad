package compat

import (
	"os"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/tests/internal/release"
)

// A script is shell lines that users of the release may have written. A line that ends in "# fails" must do so under the
// release, and all others must succeed, so that no line passes by being wrong under both binaries. With "# varies", the
// JSON's values depend on the version, and only their types are compared.
type script struct {
	name       string
	needsMount bool
	lines      string
}

var scripts = []script{
	{name: "exit codes", lines: `
		muster no-such-command # fails
		muster cache ls --no-such-flag # fails
		muster index list # fails
		muster index list $REG/missing:1 # fails
		muster index list UPPER/case # fails
		muster index create $APP --platform linux/s390x # fails
		muster preflight oci:/nonexistent # fails
		muster --config /nonexistent cache ls # fails
		muster --log-level loud cache ls # fails
		muster status # fails
		muster stage $APP # fails
		muster unstage job # fails
		muster cache rm $APP # fails
		muster umount /nonexistent # fails
		muster ztoc show /dev/null # fails`},
	{name: "indexes", lines: `
		muster index list $APP --json
		muster index create $APP --json # varies
		muster index push $APP --plain-soci --json # varies
		muster index list $APP --json # varies
		muster index create oci:$LAYOUT --json # varies`},
	{name: "cache", lines: `
		muster cache ls --json
		muster index create $APP >/dev/null
		muster cache ls --json
		muster cache gc --json
		muster cache rm $APP --json
		muster cache ls --json`},
	{name: "ztoc files", lines: `
		cp $LAYOUT/blobs/sha256/$(ls -S $LAYOUT/blobs/sha256 | head -1) layer
		muster ztoc build layer -o layer.ztoc --json
		muster ztoc show layer.ztoc --json
		muster ztoc verify layer.ztoc layer --json
		muster ztoc cat layer.ztoc layer data/last | sha256sum
		muster ztoc cat layer.ztoc layer missing # fails`},
	{name: "reports on images", lines: `
		muster preflight $APP --json
		muster similarity $APP $V1 $V2 --json
		muster plan $APP --hosts a,b,c,d --json # varies
		muster estimate $APP --hosts 4 --price 3 --json # varies`},
	{name: "keys", lines: `
		muster agent init keys --hosts 'node[1-2]' >/dev/null
		find keys -printf '%p %m\n' | sort
		muster --config keys/agent.yaml cache ls --json`},
	{name: "settings", lines: `
		printf 'store: {quota: 1GiB}\norigin: {patience: 90s, connections: 16}\nIndex: {use: false}\n' >a.yaml; muster --config a.yaml cache ls --json
		MUSTER_STORE_QUOTA=2GB muster cache ls --json
		muster --store-dir relative cache ls >/dev/null; ls -d relative`},
	{name: "settings without effect", lines: `
		echo 'agent: {registries: [host.org/team/*], metrics: 9464}' >a.yaml; muster --config a.yaml cache ls --json
		echo 'entry: {binds: ["/scratch*"], env: ["A = 1"]}' >a.yaml; muster --config a.yaml cache ls --json
		MUSTER_ORIGIN_PLAIN_HTTP=http://reg:5000 muster index list $APP --json`},
	{name: "mount", needsMount: true, lines: `
		mkdir m; muster mount $APP m --json
		find m -printf '%p %y %m %U %G %l\n' | sort
		cat m/data/* | sha256sum
		touch m/new # fails
		muster mount $APP m # fails
		muster umount m
		muster umount m # fails
		muster mount oci:$LAYOUT m && cat m/data/changed && umount m
		muster mount $V1 m --require-lazy # fails
		muster mount $APP missing/m; muster umount missing/m 2>/dev/null; true`},
	{name: "squashfs", needsMount: true, lines: `
		mkdir m; muster mount $APP m --raw >/dev/null; find m | sort; muster umount m
		muster mount $APP m --squashfs >/dev/null; ls m; unsquashfs -l m/image.sqsh; cp m/image.sqsh app.sqsh; muster umount m
		muster run ./app.sqsh sh -c 'echo $FROM; pwd'
		muster run app.sqsh
		muster run ./missing.sqsh # fails
		muster index list ./layout:1 # fails`},
	{name: "run", needsMount: true, lines: `
		muster run $APP
		muster run $APP sh -c 'pwd; id; umask; ls -A /; ls /dev'
		CALLER=1 muster run $APP env | sort
		CALLER=1 muster run -e CALLER -e FROM=flag -e EMPTY= $APP sh -c 'echo $CALLER $FROM ${EMPTY-unset}'
		muster run -u app -w /tmp $APP sh -c 'id; pwd; echo $HOME'
		echo input | muster run $APP cat
		mkdir d; muster run -b $PWD/d:/out $APP sh -c 'echo result >/out/f'; cat d/f
		muster run -b $PWD/d:/out:ro $APP sh -c 'echo x >/out/f' # fails
		mkdir a,b; muster run -b $PWD/a,b:/out $APP ls -d /out
		muster run -b d:/out $APP cat /out/f
		muster run -b /nonexistent:/out $APP # fails
		muster run --read-only $APP sh -c 'echo x >/f' # fails
		muster run $APP sh -c 'exit 7' # fails
		muster run $APP sh -c 'kill -TERM $$' # fails
		muster run $APP missing # fails
		muster run $APP /etc/passwd # fails
		muster run $REG/missing:1 # fails
		muster run --report report.json $APP >/dev/null; cat report.json`},
	{name: "run with the site's entries", needsMount: true, lines: `
		HOME=/root muster run --entry $APP tool
		cd /root && muster run --entry $APP /root/miniconda3/bin/tool
		echo 'entry: {binds: ["/scratch*"], env: [SITE=a]}' >a.yaml; muster --config a.yaml run --entry $APP sh -c 'echo $SITE'`},
	{name: "SIF", needsMount: true, lines: `
		muster pull $APP app.sif; stat -c %a app.sif
		muster pull $APP app.sif # fails
		muster run app.sif
		CALLER=1 muster run app.sif sh -c 'echo $CALLER $FROM; pwd; echo result >f'; cat f
		muster run --entry $APP sh -c "echo kept >$HOME/g"; cat g
		mkdir m; muster mount ./app.sif m >/dev/null; find m -printf '%p %y %m %U\n' | sort; cat m/data/* | sha256sum; muster umount m`},
	{name: "reports on image files", lines: `
		muster pull $APP app.sif
		muster estimate app.sif --hosts 4 --price 3 --json # varies
		muster plan app.sif --hosts a,b,c,d --json # varies
		muster preflight app.sif --json # varies`},
	{name: "results beside the image's software", needsMount: true, lines: `
		muster pull $APP app.sif; mkdir root; cp "$(command -v muster)" .
		unshare -m sh -c 'mount --bind root /root; cd /root; ~/muster run ~/app.sif sh -c "echo result >f"'; cat root/f
		unshare -m sh -c 'mount --bind root /root; HOME=/root ./muster run --entry $APP sh -c "echo result >/root/g"'; cat root/g
		ls -A root`},
	{name: "directory", needsMount: true, lines: `
		mkdir -p m model/sub; seq 2000000 >model/weights; echo {} >model/sub/config.json
		muster mount ./model m --json # varies
		diff -r model m && muster umount m
		muster mount ./model m >/dev/null && diff -r model m && muster umount m`},
	{name: "index location", needsMount: true, lines: `
		muster index push --to-location $V1 # fails
		muster --store-dir ../builder --index-location $PWD/location index push --to-location $V1 --json # varies
		mkdir m; muster mount $V1 m --require-lazy # fails
		MUSTER_INDEX_LOCATION=$PWD/location muster mount $V1 m --require-lazy >/dev/null; cat m/data/changed; muster umount m
		MUSTER_INDEX_LOCATION=$PWD/location muster index prune --older-than 90d --json; ls location | grep -c -m1 muster-1-
		MUSTER_INDEX_LOCATION=$PWD/location muster index prune --older-than 1ms >/dev/null; ls location | wc -l`},
	{name: "shared directories", needsMount: true, lines: `
		mkdir -p model; seq 2000000 >model/weights
		MUSTER_SHARED_DIRS=$PWD/model muster host-exec sh -c 'sha256sum model/weights; stat -fc %T model'
		muster host-exec --shared-dirs model touch model/new # fails
		muster host-exec --shared-dirs model sh -c 'exit 7' # fails
		muster host-exec --shared-dirs missing echo started
		muster run --shared-dirs model $APP cat $PWD/model/weights | sha256sum`},
}

// A script does the same with this tree as with the release.
func TestScripts(t *testing.T) {
	current := currentBinary(t)
	for _, s := range scripts {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			if s.needsMount && os.Geteuid() != 0 {
				t.Skip("needs root")
			}
			now := newSession(t).run(current, s.lines)
			for i, before := range newSession(t).run(release.Binary(t), s.lines) {
				checkExitCode(t, before)
				for _, d := range differences(before, now[i]) {
					t.Errorf("%s: %s", before.line, d)
				}
			}
		})
	}
}

func checkExitCode(t *testing.T, o outcome) {
	t.Helper()
	if strings.HasSuffix(o.line, "# fails") != (o.code != 0) {
		t.Errorf("%s: unexpected exit code %d: %s", o.line, o.code, o.stderr)
	}
}
