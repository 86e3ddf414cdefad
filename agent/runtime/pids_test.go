package runtime

import (
	"bufio"
	"slices"
	"strings"
	"testing"
)

func TestPIDRangesDoNotOverlap(t *testing.T) {
	for _, c := range []struct{ hostMax, containerMax, lowest, length int }{
		{1 << 15, 1 << 15, 300, 32},
		{1 << 15, 1 << 22, 1 << 15, 4096},
		{1 << 22, 1 << 22, 300, 4096},
	} {
		var taken, starts []int
		reserve := func(blocks ...int) bool {
			if slices.ContainsFunc(blocks, func(b int) bool { return slices.Contains(taken, b) }) {
				return false
			}
			taken = append(taken, blocks...)
			return true
		}
		for task := range 384 {
			starts = append(starts, newPIDSpace(c.hostMax, c.containerMax).choose(task*task%c.hostMax, reserve))
		}
		slices.Sort(starts)
		free := c.lowest
		for _, start := range starts {
			if start < free || start+c.length > c.containerMax {
				t.Fatalf("%+v: a range starts at %d, and the first free ID is %d", c, start, free)
			}
			free = start + c.length
		}
	}
}

func TestSuccessiveRunsStartAtDifferentPIDs(t *testing.T) {
	space, seen := newPIDSpace(1<<15, 1<<15), map[int]bool{}
	for pid := range 32000 {
		seen[space.start(pid)] = true
	}
	if len(seen) != 32000 {
		t.Errorf("32000 runs have %d different IDs", len(seen))
	}
}

func TestConcurrentContainersHaveDifferentPIDs(t *testing.T) {
	everywhere(t, func(t *testing.T, r trial) {
		var pids []string
		for range 3 {
			cmd := r.command(t, "sh", "-c", `echo $$ $(sh -c 'echo $$') $(sh -c 'echo $$'); cat`)
			in, _ := cmd.StdinPipe()
			out, _ := cmd.StdoutPipe()
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			defer cmd.Wait()
			defer in.Close()
			line, _ := bufio.NewReader(out).ReadString('\n')
			pids = append(pids, strings.Fields(line)...)
		}
		if len(slices.Compact(slices.Sorted(slices.Values(pids)))) != 9 {
			t.Errorf("nine processes have the IDs %v", pids)
		}
	})
}
