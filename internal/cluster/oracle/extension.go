package oracle

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// maxExtension limits the extension of the window. The next leader waits that much longer, and the
// loss of a node must not stop the cluster for more than 10 s. A longer extension would also gain
// little, because a request times out after 5 s.
const maxExtension = 4 * time.Second

// extension lengthens the window while commits are slow. Without it, a bound would have expired by
// the time it is applied. It times one proposal at a time.
type extension struct {
	ms      int64
	timed   base.Timestamp // the proposed bound that is being timed, or 0
	timedAt clock.Mono
}

// bound returns the bound for a time in milliseconds. Its logical part holds the extension, which
// the next leader must know.
func (e *extension) bound(ms int64) base.Timestamp {
	return base.TimestampAt(ms) + base.Timestamp(e.ms)
}

// extensionOf returns the extension with which a leader has proposed the bound.
func extensionOf(bound base.Timestamp) time.Duration { return millis(int64(bound.Logical())) }

// proposed notes the proposal of a bound that is higher than all earlier ones.
func (e *extension) proposed(bound base.Timestamp, now clock.Mono) {
	if e.timed == 0 {
		e.timed, e.timedAt = bound, now
	}
}

// applied adjusts the extension if the bound completes the timed proposal. The next commit can take
// twice as long, because it may first wait for an fsync in progress. Half of the window is left for
// that commit, and the extension adds the rest.
func (e *extension) applied(bound base.Timestamp, now clock.Mono, window time.Duration) {
	if e.timed == 0 || bound < e.timed {
		return
	}
	missing := 2*now.Sub(e.timedAt) - window/2
	e.ms = min(max(missing, 0), maxExtension).Milliseconds()
	e.timed = 0
}
