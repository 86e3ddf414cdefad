package stopwatch

import (
	"sync"
	"time"
)

const (
	pauseCheck = 250 * time.Millisecond
	minPause   = time.Second // more than a busy node's scheduler delays a process
	keptPauses = 256
)

// Pauses notices when the process does not run, as when it is suspended. It does so while Start has been called more often than Stop, and
// sets no timers otherwise. The zero value is ready for concurrent use.
type Pauses struct {
	mu     sync.Mutex
	active int
	seen   time.Time // when the process last ran
	timer  *time.Timer
	pauses []period
}

type period struct{ from, until time.Time }

// Start notes that an activity begins.
func (p *Pauses) Start() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.observe(time.Now())
	p.active++
	if p.timer == nil {
		p.timer = time.AfterFunc(pauseCheck, p.check)
	}
}

// Stop notes that an activity has ended.
func (p *Pauses) Stop() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.observe(time.Now())
	p.active--
}

// Between returns for how much of a period the process has not run.
func (p *Pauses) Between(from, until time.Time) (total time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.observe(time.Now()) // the caller may have resumed before the timer
	for _, pause := range p.pauses {
		total += max(0, min(pause.until.Sub(from), until.Sub(from))-max(pause.from.Sub(from), 0))
	}
	return total
}

func (p *Pauses) check() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.observe(time.Now())
	if p.active > 0 {
		p.timer.Reset(pauseCheck)
	} else {
		p.timer = nil
	}
}

// observe requires p.mu.
func (p *Pauses) observe(now time.Time) {
	if due := p.seen.Add(pauseCheck); p.active > 0 && now.Sub(due) >= minPause {
		p.pauses = append(p.pauses[max(0, len(p.pauses)+1-keptPauses):], period{due, now})
	}
	p.seen = now
}
