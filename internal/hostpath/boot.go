package hostpath

import (
	"os"
	"strings"
	"sync"
)

// BootID returns the ID that the kernel has chosen at this boot. Device numbers, mount IDs and monotonic times are comparable only
// between processes with the same boot ID.
var BootID = sync.OnceValues(func() (string, error) {
	id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return strings.TrimSpace(string(id)), err
})
