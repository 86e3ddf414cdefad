package install

import (
	"os"
	"path/filepath"
	"testing"
)

func TestRecordVersions(t *testing.T) {
	const rest = `"prefix":"/opt/slurm","site":{"Muster":"/m","Config":"/c","Jobs":"/j","Socket":"/s","Hooks":"/h","Plugin":"/p","Bin":"/b"},` +
		`"conf":"/slurm.conf","enroot":"/e"}`
	want := Slurm{Build: Build{Prefix: "/opt/slurm"}, Conf: "/slurm.conf", Enroot: "/e"}
	s := &want.Site
	s.Muster, s.Config, s.Jobs, s.Socket, s.Hooks, s.Plugin, s.Bin = "/m", "/c", "/j", "/s", "/h", "/p", "/b"
	for start, readable := range map[string]bool{`{`: true, `{"version":1,`: true, `{"version":2,`: false, `{{`: false} {
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, recordFile), []byte(start+rest), 0o644); err != nil {
			t.Fatal(err)
		}
		var got Slurm
		found, err := readRecord(dir, &got)
		if got.Version = 0; found != readable || (err == nil) != readable || readable && got != want {
			t.Errorf("%s: %+v, %v, %v", start, got, found, err)
		}
	}
}
