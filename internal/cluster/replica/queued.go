package replica

import (
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// A write whose attempt timed out in the log would be proposed again, behind the same queue. The
// leader therefore prolongs the write's deadline for as long as it sees progress (O1).

const (
	// reportTicks is the interval at which a leader prolongs its writes.
	reportTicks = 5
	// progressFor is how long a commit counts as progress. Large messages make commits bursty.
	progressFor = 2 * time.Second
	// MaxQueuedTime limits the prolonging, in case only other ranges make progress.
	MaxQueuedTime = 30 * time.Second
)

// Progress records when a leader on this node last applied entries. It covers all ranges that share
// the connections for entries, because a range's only entry may wait for seconds behind those of
// the others. It is safe for concurrent use.
type Progress struct{ at atomic.Int64 }

func (l *leaderState) noteProgress(now clock.Mono) {
	if p := l.r.opts.Progress; p != nil && l.r.id != base.SystemRange {
		p.at.Store(int64(now))
	}
}

// prolongWrites runs on every tick.
func (l *leaderState) prolongWrites(now clock.Mono) {
	r := l.r
	if r.ticks%reportTicks != 0 || r.opts.Progress == nil {
		return
	}
	last := clock.Mono(r.opts.Progress.at.Load())
	if last == 0 || now.Sub(last) >= progressFor {
		return
	}
	for i := range r.appended.list {
		w := &r.appended.list[i]
		switch {
		case w.Queued == nil:
		case w.since == 0: // Most writes commit before the next report, and so need none.
			w.since = now
		case now.Sub(w.since) < MaxQueuedTime:
			w.Until = max(w.Until, w.Queued(now))
		}
	}
}
