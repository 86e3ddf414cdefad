package topology

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestHostGroups(t *testing.T) {
	file := filepath.Join(t.TempDir(), "topology.conf")
	if err := os.WriteFile(file, []byte(`# two leaves and a spine
SwitchName=leaf0 Nodes=node[00-15],login1 LinkSpeed=100
switchname=leaf1 \
  nodes=node[16-31]   # Nodes=node99
SwitchName=spine Switches=leaf[0-1]
`), 0o644); err != nil {
		t.Fatal(err)
	}
	for name, items := range map[string][]string{"a topology.conf": {"file:" + file}, "lists": {"node[00-15],login1", "node[16-31]"}} {
		group, err := Groups(items, nil)
		if err != nil {
			t.Fatal(err)
		}
		if group("node00") == "" || group("node00") != group("login1") || group("node00") == group("node16") || group("node16") != group("node31") || group("node99") != "" {
			t.Errorf("%s: %q %q %q %q", name, group("node00"), group("login1"), group("node16"), group("node99"))
		}
	}
	for _, bad := range [][]string{{"file:" + file + "x"}, {"node[1-"}} {
		if _, err := Groups(bad, nil); err == nil {
			t.Errorf("%v is taken", bad)
		}
	}
}

// A configless node gets Slurm's files after the agent has started, and a shared file system may hang.
func TestSlurmTopologyArrivesLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, conf := t.TempDir(), make(chan string, 1)
		defer close(conf)
		conf <- dir + "/slurm.conf"
		group, err := Groups(nil, func() string { return <-conf })
		if err != nil || group("n1") != "" {
			t.Fatalf("without Slurm: %v", err)
		}
		conf <- dir + "/slurm.conf"
		if err := os.WriteFile(dir+"/topology.conf", []byte("SwitchName=a Nodes=n1\nSwitchName=b Nodes=n2\n"), 0o644); err != nil {
			t.Fatal(err)
		}
		for _, when := range []string{"with the file", "while it cannot be read"} {
			time.Sleep(2 * time.Minute)
			if group("n1") == "" || group("n1") == group("n2") {
				t.Errorf("%s: groups %q and %q", when, group("n1"), group("n2"))
			}
		}
	})
}

var blocks = []string{
	"BlockName=b1 Nodes = \"n[0-15]\"\nBlockName=b2 Nodes=n16\nBlockSizes=16",
	"---\n- {topology: a, flat: true}\n- {topology: b, cluster_default: true, block: {blocks: [nodes: 'n[0-15]', nodes: n16]}}",
}

func TestBlocks(t *testing.T) {
	for _, text := range blocks {
		if got, err := parse(text); err != nil || !slices.Equal(got, []string{"n[0-15]", "n16"}) {
			t.Errorf("%s: %q, %v", text, got, err)
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, text := range blocks {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if lists, err := parse(text); err != nil && lists != nil {
			t.Errorf("both %q and %v", lists, err)
		}
	})
}
