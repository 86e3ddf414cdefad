package mountd

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"
	"unsafe"

	"github.com/muster-hpc/muster/lazyfs"
)

func TestModesMapOnLargePages(t *testing.T) {
	slots, err := newSlots()
	if err != nil {
		t.Fatal(err)
	}
	defer slots.Close()
	slots.WriteAt([]byte("modes"), modesOffset)
	modes, err := mapModes(slots)
	if err != nil || len(modes) != lazyfs.ModesSize || string(modes[:5]) != "modes" {
		t.Fatalf("%d bytes were mapped: %v", len(modes), err)
	}
	maps, _ := os.ReadFile("/proc/self/maps")
	at := uint64(uintptr(unsafe.Pointer(&modes[0])))
	for line := range strings.Lines(string(maps)) {
		var from, to uint64
		fmt.Sscanf(line, "%x-%x", &from, &to)
		if from <= at && at < to {
			if offset, _ := strconv.ParseInt(strings.Fields(line)[2], 16, 64); offset%(64<<10) != 0 {
				t.Errorf("a kernel with 64 KiB pages refuses the offset %#x", offset)
			}
			return
		}
	}
	t.Error("the mapping is not listed")
}
