package backups

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// throttle has a node rest between its reads for backups, so that clients go first. Safe for concurrent
// use.
type throttle struct {
	mu    sync.Mutex
	until clock.Mono // the node has read enough until then
}

const (
	// With a whole processor to spare, a node rests idlePauseFactor times as long as it has worked for
	// backups. With none it rests busyPauseFactor times as long.
	idlePauseFactor = 0.4
	busyPauseFactor = 100
	// sentCost is about how many times as much work records make that are read, sent and stored, as
	// those that are only read.
	sentCost = 5
	// Short rests are taken together, because a timer rings later than that.
	minPause = 5 * time.Millisecond
	// maxPause lets a backup get on, however busy the node is.
	maxPause = time.Second
)

// delay returns for how long the node rests before it reads again.
func (p *throttle) delay(now clock.Mono) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if left := p.until.Sub(now); left >= minPause {
		return left
	}
	return 0
}

// charge has the node rest after some work, with so many processors to spare.
func (p *throttle) charge(now clock.Mono, work time.Duration, spare float64) {
	lack := max(0, 1-spare)
	factor := idlePauseFactor + (busyPauseFactor-idlePauseFactor)*lack*lack // so that a little lack costs a backup little
	p.mu.Lock()
	defer p.mu.Unlock()
	p.until = min(max(p.until, now).Add(time.Duration(factor*float64(work))), now.Add(maxPause))
}
