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
	// The throttle pauses for a multiple of the time that it spent working. That multiple is
	// idlePauseFactor if at least one CPU core is idle, and busyPauseFactor if the CPU is
	// saturated.
	idlePauseFactor = 0.4
	busyPauseFactor = 100
	// sentCost is a multiplier for the work time when the node sends records instead of only
	// reading them. Reading, sending and storing a record is estimated to cost this many times as
	// much as reading it.
	sentCost = 5
	// minPause is the shortest pause that the throttle takes, because timers are imprecise for
	// shorter durations. The throttle adds up shorter pauses until they reach minPause.
	minPause = 5 * time.Millisecond
	// maxPause caps each pause, so that a backup makes progress even on a very busy node.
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

// charge lengthens the pause before the backup's next read, in proportion to the time just spent
// working. The argument `spare` is the number of idle CPU cores.
func (p *throttle) charge(now clock.Mono, work time.Duration, spare float64) {
	lack := max(0, 1-spare)
	// The pause grows quadratically with the lack of idle CPU, so a light load barely slows a
	// backup.
	factor := idlePauseFactor + (busyPauseFactor-idlePauseFactor)*lack*lack
	p.mu.Lock()
	defer p.mu.Unlock()
	p.until = min(max(p.until, now).Add(time.Duration(factor*float64(work))), now.Add(maxPause))
}
