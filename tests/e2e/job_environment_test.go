package e2e

import (
	"slices"
	"testing"
)

// In environmentPrelude, thread.so starts a thread in nsenter, as jemalloc can, and lib and bin shadow what muster's helpers need.
const environmentPrelude = `
	cc -shared -fPIC -pthread -xc -o $S/model/thread.so - <<-END
		#include <pthread.h>
		#include <string.h>
		#include <unistd.h>
		static void *idle(void *p) { for (;;) pause(); }
		__attribute__((constructor)) static void start(int n, char **args) {
			pthread_t t;
			if (strstr(args[0], "nsenter")) pthread_create(&t, 0, idle, 0);
		}
	END
	mkdir lib bin mnt; touch lib/lib{selinux.so.1,yajl.so.2}
	for name in nsenter env test fusermount3; do ln -s /bin/false bin/$name; done
	eval "$($MUSTER activate)"; export APPTAINER_TMPDIR=$PWD MUSTER_APPTAINER=verbose
	with() { env "$setting" "$@"; }
	export check='true 2>/dev/null >$1/new && echo original; export -p | while read line; do case $line in *_MUSTER_[H]*) echo leak; esac; done
		eval "value=\$${0%%=*}"; test "$value" = "${0#*=}" && echo ok || echo "got $value"'
`

func TestJobEnvironmentReachesOnlyTheProgram(t *testing.T) {
	for name, tt := range map[string]struct {
		setting string
		wrapper bool // false if the setting disturbs Apptainer itself
	}{
		"preloaded thread": {"LD_PRELOAD=$S/model/thread.so", true},
		"libraries":        {"LD_LIBRARY_PATH=$PWD/lib", true},
		"shadowed helpers": {"PATH=$PWD/bin:$PATH", true},
		"no helpers":       {"PATH=/missing", false},
		"locale":           {"LC_ALL=xx_XX.UTF-8", false},
		"tracing":          {"GODEBUG=gctrace=1,http2client=0", false},
		"memory limit":     {"GOMEMLIMIT=1", false},
		"cores":            {"GOMAXPROCS=2000", false},
	} {
		t.Run(name, func(t *testing.T) {
			script, routes := "setting="+tt.setting+`
				with $MUSTER host-exec /bin/sh -c "$check" "$setting" $S/model
				with $MUSTER run --env ${setting%%=*} --entrypoint /bin/sh $IMAGE -c "$check" "$setting" $S/model
				with $MUSTER mount -q $S/data mnt >/dev/null && with $MUSTER umount mnt && echo ok
			`, 3
			if tt.wrapper {
				script += `with singularity -q exec $IMAGE /bin/sh -c 'echo ok' 2>said; grep -q 'is mounted on' said || cat said`
				routes++
			}
			newApptainerUser(t).expectShared(environmentPrelude+script, slices.Repeat([]string{"ok"}, routes)...)
		})
	}
}
