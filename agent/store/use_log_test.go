package store

import (
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestUseLogShowsWhetherAMountsFilesAreIntact(t *testing.T) {
	data := content(1, 50_000)
	small := func(kind Kind) func(*testing.T, *Store) (*os.File, error) {
		return func(t *testing.T, s *Store) (*os.File, error) {
			must(t, s.PutBytes(kind, "a", data))
			return s.Get(kind, "a")
		}
	}
	// Each of these caches a file if it is missing, and opens it as a mount does.
	openers := map[string]func(*testing.T, *Store) (*os.File, error){
		"index":    small(KindZtoc),
		"metadata": small(KindTable),
		"copy": func(t *testing.T, s *Store) (*os.File, error) {
			must(t, s.PutSpare(KindBacking, "a", int64(len(data)), func(w io.Writer) error { _, err := w.Write(data); return err }))
			return s.Spare(KindBacking, "a")
		},
		"plain blob": func(t *testing.T, s *Store) (*os.File, error) {
			must(t, s.MakePlain(refOf(data), false, time.Unix(1, 0)))
			b, err := s.Blob(refOf(data))
			must(t, err)
			must(t, b.WriteAt(data, 0), b.Verify(t.Context()))
			b.MarkUnmodified()
			must(t, b.Close())
			return s.OpenPlain(refOf(data))
		},
	}
	for kind, open := range openers {
		for _, event := range []string{"used again", "overwritten", "truncated", "deleted", "restored", "log lost", "log cut"} {
			t.Run(kind+" "+event, func(t *testing.T) {
				log := filepath.Join(t.TempDir(), "log")
				must(t, os.WriteFile(log, nil, 0o600))
				agent := openStore(t, t.TempDir(), Options{})
				f, err := open(t, openStore(t, agent.Dir(), Options{UseLog: log}))
				must(t, err, agent.VerifyUseLog(log))
				defer f.Close()
				openAgain := func(s *Store) {
					again, err := open(t, s)
					must(t, err, again.Close())
				}
				time.Sleep(20 * time.Millisecond) // The change time advances only with the kernel's clock tick.
				switch event {
				case "used again":
					openAgain(agent)
				case "overwritten":
					flipBit(t, f.Name(), 100)
				case "truncated":
					must(t, os.Truncate(f.Name(), 100))
				case "deleted":
					must(t, os.Remove(f.Name()))
				case "restored":
					flipBit(t, f.Name(), 100)
					must(t, f.Close(), os.RemoveAll(agent.Dir()), agent.Repair()) // The new file may get the same inode number.
					openAgain(agent)
				case "log lost":
					must(t, os.Remove(log))
					openAgain(openStore(t, agent.Dir(), Options{UseLog: log}))
				case "log cut":
					must(t, os.Truncate(log, 10))
				}
				if err := agent.VerifyUseLog(log); (err == nil) != (event == "used again") {
					t.Errorf("verifying the log: %v", err)
				}
			})
		}
	}
}
