package site

import "fmt"

// DeadFileSystem returns a script that mounts a shared file system, whose server never responds, on /srv/NAME of a lab
// host. Whatever accesses it blocks until the host ends.
func DeadFileSystem(name string) string {
	return fmt.Sprintf(`mountpoint -q /srv || mount -t tmpfs -o mode=755 srv /srv
mkdir /srv/%[1]s
exec 3<>/dev/fuse
mount -i -c -t fuse.glusterfs -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other server:/%[1]s /srv/%[1]s
sleep infinity >/dev/null 2>&1 &
exec 3>&-
`, name)
}
