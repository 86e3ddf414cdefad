package e2e

import (
	"bytes"
	encoding "encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// script runs shell commands in a new directory, and compares their output. Mounts on m and m2 are removed afterwards.
func (h *host) script(commands, want string) {
	h.t.Helper()
	cmd := h.command()
	cmd.Path, cmd.Dir = "/bin/bash", h.newDir()
	cmd.Args = []string{"bash", "-euc", `
		muster() { "$0" "$@" >/dev/null; }
		random() { mkdir -p "$(dirname "$1")"; head -c "$2" /dev/urandom >"$1"; }
		trap 'for m in m m2; do muster umount $m 2>/dev/null || true; done' EXIT
		` + commands, cmd.Args[0]}
	if r := h.finish(cmd); r.code != 0 || strings.TrimSpace(r.stdout) != want {
		h.t.Errorf("exit code %d and output %q, want %q: %s", r.code, r.stdout, want, r.stderr)
	}
}

func TestDirectoryVersions(t *testing.T) {
	for name, tt := range map[string]struct{ commands, want string }{
		"metadata changes under a mount": {`
			random d/weights 20M; random d/small 1k; muster mount ./d m
			i=0; for change in 'chmod -R g+rX d' 'chgrp -R 0 d' 'touch -a d/weights' 'setfattr -n user.a d/weights' 'ln d/weights l' 'rm l'; do
				$change; cmp -i $((3 * i++))M -n 1 d/weights m/weights
			done
			diff -r d m; muster umount m; chmod -R g+rX d; muster mount ./d m; diff -r d m
			echo $(($(du -sm $MUSTER_STORE_DIR | cut -f1) / 20))`, "1"},
		"cp -p over a file that was read in part": {`
			random d/weights 20M; random new 20M; chmod 664 new; touch -r d/weights new
			muster mount ./d m; cmp -n 1 d/weights m/weights; cp -p new d/weights
			cat m/weights 2>&1 >/dev/null || true
			muster mount ./d m2; cmp new m2/weights`, "cat: m/weights: Input/output error"},
		"another directory with the same sizes, times and headers": {`
			random header 8M; random v1 12M; random v2 12M; mkdir d new
			cat header v1 >d/weights; cat header v2 >new/weights; touch -d @1 d/weights new/weights
			muster mount ./d m; cmp -n 1 d/weights m/weights; mv d old; mv new d
			muster mount ./d m2; cmp d/weights m2/weights; cmp old/weights m/weights`, ""},
		"a write beyond the part that was read": {`
			random d/weights 20M; muster mount ./d m; cmp -n 1 d/weights m/weights
			echo changed | dd of=d/weights bs=1M seek=19 conv=notrunc
			muster mount ./d m2; cmp d/weights m2/weights
			cat m/weights 2>&1 >/dev/null || true`, "cat: m/weights: Input/output error"},
		"another file system on the same path": {`
			mkdir release d
			for version in 1.0.1 1.0.2; do
				echo $version >release/VERSION; SOURCE_DATE_EPOCH=1700000000 mksquashfs release $version.sqfs -mem 64M >/dev/null
				squashfuse $version.sqfs d; muster mount ./d m; cat m/VERSION; muster umount m; umount -l d
			done`, "1.0.1\n1.0.2"},
		"another file system below a mounted directory": {`
			mkdir -p d/sub
			for v in 1 2; do random v$v/weights 9M; mksquashfs v$v $v.sqfs -all-time 1 -mem 64M >/dev/null; done
			trap 'muster umount m; while umount -l d/sub 2>/dev/null; do :; done' EXIT
			squashfuse 1.sqfs d/sub; muster mount ./d m; squashfuse 2.sqfs d/sub
			cat m/sub/weights 2>&1 >/dev/null || true`, "cat: m/sub/weights: Input/output error"},
		"a mount point above a linked working directory": {`
			mkdir -p d scratch/run; echo content >d/file; top=$PWD; ln -s scratch/run run; cd run
			muster mount $top/d ../m2; cat $top/scratch/m2/file; muster umount $PWD/../m2; ls $top/scratch/m2`, "content"},
		"a sparse file": {`
			random d/sparse 1k; truncate -s 1T d/sparse; echo end >>d/sparse; muster mount ./d m
			cmp -n 64M d/sparse m/sparse; tail -c 4 m/sparse; echo $(($(du -sm $MUSTER_STORE_DIR | cut -f1) / 4))`, "end\n0"},
		"umount removes the mount of a cached model": {`
			random d/weights 9M
			for i in 1 2 3; do muster mount ./d m; cmp d/weights m/weights; sleep 0.5; umount m; done`, ""},
		"the SHA-256 of an image file pins its copies": {`
			mkdir d; echo content >d/file; mksquashfs d a.sqsh -mem 64M >/dev/null; cp a.sqsh b.sqsh
			pin=sha256:$(sha256sum <a.sqsh | cut -c-64); muster mount ./b.sqsh@$pin m; cat m/file
			echo >>a.sqsh; muster mount ./a.sqsh@$pin m2 || echo $?`, "content\n6"},
	} {
		t.Run(name, func(t *testing.T) { newHost(t, 0).script(tt.commands, tt.want) })
	}
}

// With one cache, the commands take turns. With two, the one that fails must leave the other's mount alone.
func TestSimultaneousMountsOnOneDirectory(t *testing.T) {
	newHost(t, somebody).script(`
		mkdir d m; echo content >d/file
		for cache in $MUSTER_STORE_DIR $PWD/other; do
			MUSTER_STORE_DIR=$cache muster mount ./d m & muster mount ./d m || true
			wait; cat m/file; while muster umount m; do :; done
		done`, "content\ncontent")
}

func TestRootsMountGivesNoMoreAccessThanItsSource(t *testing.T) {
	const uid, owner, named, group, mask, other = 47110, 1, 2, 4, 16, 32
	type entry struct {
		Tag, Permissions uint16
		ID               uint32
	}
	root, user := newHost(t, 0), newHost(t, uid)
	source, closed := root.newDir(), root.newDir()
	errs := []error{os.WriteFile(source+"/public", nil, 0o644), os.Chmod(closed, 0o700)}
	for name, entries := range map[string][]entry{
		"for-a-colleague": {{owner, 6, 0}, {named, 4, uid + 1}, {group, 0, 0}, {mask, 4, 0}, {other, 0, 0}},
		"for-all-others":  {{owner, 6, 0}, {named, 0, uid}, {group, 4, 0}, {mask, 4, 0}, {other, 4, 0}},
	} {
		path, acl := source+"/"+name, bytes.NewBufferString("\x02\x00\x00\x00")
		errs = append(errs, os.WriteFile(path, nil, 0o644), os.Chown(path, 0, uid), encoding.Write(acl, encoding.LittleEndian, entries),
			unix.Setxattr(path, "system.posix_acl_access", acl.Bytes(), 0))
	}
	errs = append(errs, os.MkdirAll(closed+"/sandbox/.singularity.d", 0o755), os.WriteFile(closed+"/sandbox/file", nil, 0o644),
		os.Symlink(closed+"/sandbox/file", source+"/link"))
	open := root.newDir() // but known only through the closed one
	errs = append(errs, os.WriteFile(open+"/file", nil, 0o644), os.Symlink(open, closed+"/current"),
		os.Symlink(closed+"/current/file", source+"/chain"), os.Symlink(closed+"/current", source+"/sub"), os.Symlink(open+"/file", source+"/direct"),
		os.Symlink(closed+"/../"+filepath.Base(open)+"/file", source+"/detour"))
	project := root.newDir() // of a group that the user has left
	errs = append(errs, os.Mkdir(project+"/own", 0o755), os.WriteFile(project+"/own/file", nil, 0o644),
		os.Chown(project+"/own", uid, uid+1), os.Chown(project, 0, uid+1), os.Chmod(project, 0o770))
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
	for dir, want := range map[string][]string{source: {"public", "direct"}, closed + "/sandbox": nil, project + "/own": nil} {
		out, _ := user.sh(fmt.Sprintf("for f in public for-a-colleague for-all-others link chain detour sub/file direct file; do cat %s/$f 2>/dev/null && echo $f; done", root.mount(dir)))
		if got := strings.Fields(out); !slices.Equal(got, want) {
			t.Errorf("the user can read %v of %s, want %v", got, dir, want)
		}
	}
}

func TestRootsSquashfsOfAPrivateDirectoryIsPrivate(t *testing.T) {
	newHost(t, 0).script(`
		try() {
			muster mount --squashfs ./d m; cat m/image.sqsh >/dev/null
			setpriv --reuid 47110 --regid 47110 --clear-groups cat m/image.sqsh >/dev/null && echo -n 'read ' || echo -n 'denied '
			muster umount m
		}
		umask 022; random d/file 1k; try
		chmod 700 d; try
		chmod 755 d; chmod 600 d/file; try`, "read denied denied")
}
