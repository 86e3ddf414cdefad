package lab

import (
	"fmt"
	"os"
	"strings"
	"time"
)

// Tick is the unit of CPU time in /proc. USER_HZ is 100 everywhere.
const Tick = 10 * time.Millisecond

// MachineCPU returns the time that all cores have been busy and idle since the machine started.
func MachineCPU() (busy, idle time.Duration) {
	b, _ := os.ReadFile("/proc/stat")
	var user, nice, system, wait, irq, softirq time.Duration
	_, _ = fmt.Sscan(strings.TrimPrefix(string(b), "cpu"), &user, &nice, &system, &idle, &wait, &irq, &softirq)
	return (user + nice + system + irq + softirq) * Tick, (idle + wait) * Tick
}
