package e2e

import "testing"

func TestNamespaceLimitIsNoFullDisk(t *testing.T) {
	newApptainerUser(t).expectShared(`
		for limit in max_{user,mnt,pid}_namespaces; do
			unshare --map-user=1000 --map-group=1000 --keep-caps sh -c 'echo 0 >/proc/sys/user/$0
				exec setpriv --ambient-caps=-all --inh-caps=-all $MUSTER run --pid --shared-dirs= $IMAGE true' $limit 2>said
			echo $? $(grep -c "^try: .*$limit" said) $(grep -cw space said)
		done`, "125 1 0", "125 1 0", "125 1 0")
}
