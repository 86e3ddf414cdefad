package main

import (
	"runtime"
	"sync"
)

// A job is one run of a package's test binary.
type job struct {
	pkg   goPackage
	stage stage
	args  []string
	short bool
}

// runJobs runs the jobs of waiting stages beside the others, each kind in order, and returns the sum of their results.
func runJobs(jobs []job, run func(job) *tally) *tally {
	waiting, computing := make(chan job, len(jobs)), make(chan job, len(jobs))
	for _, j := range jobs {
		if j.stage.waits {
			waiting <- j
		} else {
			computing <- j
		}
	}
	close(waiting)
	close(computing)
	results := make(chan *tally, len(jobs))
	var workers sync.WaitGroup
	work := func(queues ...chan job) {
		for _, queue := range queues {
			for j := range queue {
				results <- run(j)
			}
		}
	}
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() { work(computing, waiting) })
	}
	workers.Go(func() { work(waiting, computing) })
	workers.Wait()
	close(results)
	total := newTally()
	for n := range results {
		total.add(n)
	}
	return total
}
