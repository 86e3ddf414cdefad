package runtime

import (
	"path"
	"slices"
	"testing"
)

func TestParseBindList(t *testing.T) {
	got, err := BindSyntax{Dir: "/cwd"}.ParseList("/a:/out,data,,tmpfs:/t,/b:/c/:ro+noexec")
	want := []Bind{
		{Source: "/a", Target: "/out"},
		{Source: "/cwd/data", Target: "/cwd/data"},
		{Tmpfs: true, Target: "/t"},
		{Source: "/b", Target: "/c", ReadOnly: true, NoExec: true},
	}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("%+v, %v", got, err)
	}
}

func FuzzParseBindList(f *testing.F) {
	f.Add("/a:/b:ro+nofail,./c,umount:/d", true)
	f.Add("a,,tmpfs:/x/../y", false)
	f.Fuzz(func(t *testing.T, list string, pyxis bool) {
		binds, _ := BindSyntax{Dir: "/cwd", Pyxis: pyxis}.ParseList(list)
		for _, b := range OrderBinds(binds) {
			if !path.IsAbs(b.Target) || b.Target == "/" || b.Target != path.Clean(b.Target) || b.Tmpfs == path.IsAbs(b.Source) {
				t.Errorf("%+v", b)
			}
		}
	})
}
