package main

import benchlab "github.com/muster-hpc/muster/tests/bench/lab"

// A cpuMeter tells whether the machine's cores limited a measurement.
type cpuMeter struct{ busy, idle float64 }

func startCPUMeter() cpuMeter {
	busy, idle := benchlab.MachineCPU()
	return cpuMeter{busy.Seconds(), idle.Seconds()}
}

// share returns the part of all CPU time since the start that was used.
func (m cpuMeter) share() float64 {
	now := startCPUMeter()
	busy, idle := now.busy-m.busy, now.idle-m.idle
	return busy / (busy + idle)
}
