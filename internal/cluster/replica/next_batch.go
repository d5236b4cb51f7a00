package replica

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// nextBatch decides which quorum rounds can confirm the leadership for the next batch of deliveries
// (E7). A round counts if it was sent once the batch had both events and a member with credits.
//
// The events of a publish exist from its append. If a member is already waiting, the round that
// commits the publish therefore also confirms its delivery.
type nextBatch struct {
	since clock.Mono // the earliest round that counts; 0 unless a batch has asked for a confirmation
	// appendedAt is set if this iteration has applied a publish of due events. It is the time at
	// which the last of the applied commands was appended.
	appendedAt  clock.Mono
	creditSince clock.Mono // since when some member has had credits, or 0 if none has any
}

// maxSharedRoundAge is far below an election timeout. A commit that waits for the leader's own disk
// can come long after the followers have responded.
const maxSharedRoundAge = 100 * time.Millisecond

// began returns the value of `since` for a batch that asks for the first time.
func (b *nextBatch) began(now clock.Mono) clock.Mono {
	if b.appendedAt == 0 || b.creditSince == 0 || now.Sub(b.appendedAt) > maxSharedRoundAge {
		return now
	}
	return max(b.appendedAt, b.creditSince)
}

// endIteration runs after the deliveries of every iteration.
func (b *nextBatch) endIteration(now clock.Mono, hasCredit bool) {
	b.appendedAt = 0
	if !hasCredit {
		b.creditSince = 0
	} else if b.creditSince == 0 {
		b.creditSince = now
	}
}

// confirmDispatch reports whether the leadership is confirmed for the next batch of deliveries.
func (l *leaderState) confirmDispatch(now clock.Mono) bool {
	b := &l.batch
	if b.since == 0 {
		b.since = b.began(now)
	}
	if !l.r.machine.Confirm(now, b.since, false) {
		return false
	}
	b.since = 0
	return true
}
