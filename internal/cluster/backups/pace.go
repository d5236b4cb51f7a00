package backups

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// throttle inserts pauses between a node's backup reads, to protect client traffic. It is safe for
// concurrent use.
type throttle struct {
	mu    sync.Mutex
	until clock.Mono // when the current pause ends
}

const (
	// idlePauseFactor is the ratio of pause time to work time when at least one CPU core is idle.
	// busyPauseFactor is the ratio when the CPU is saturated.
	idlePauseFactor = 0.4
	busyPauseFactor = 100
	// sentCost weights the work for records that the node also sends. Reading, sending and storing
	// records is estimated to cost sentCost times as much as only reading them.
	sentCost = 5
	// minPause is the shortest pause that the throttle takes, because timers are imprecise below
	// it. Shorter pauses accumulate until their sum reaches minPause.
	minPause = 5 * time.Millisecond
	// maxPause ensures that a backup makes progress however busy the node is.
	maxPause = time.Second
)

// delay returns how long to pause before the next read.
func (p *throttle) delay(now clock.Mono) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if left := p.until.Sub(now); left >= minPause {
		return left
	}
	return 0
}

// charge extends the pause before the next backup read, in proportion to the work just done. The
// argument spare is the number of idle CPU cores.
func (p *throttle) charge(now clock.Mono, work time.Duration, spare float64) {
	lack := max(0, 1-spare)
	// The factor grows quadratically with the CPU shortage, so light load barely slows a backup.
	factor := idlePauseFactor + (busyPauseFactor-idlePauseFactor)*lack*lack
	p.mu.Lock()
	defer p.mu.Unlock()
	p.until = min(max(p.until, now).Add(time.Duration(factor*float64(work))), now.Add(maxPause))
}
