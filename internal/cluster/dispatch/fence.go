package dispatch

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Two deliveries can have the same attempt number, if the first was untaken or its leader has
// crashed. Until the second is recorded, only the leader can tell whose nack may end it.

// FenceFailures prepares a batch for the log. It marks each failure whose event another member
// holds as timeline.FailureOutdated, and reports whether there was any.
func (d *Dispatcher) FenceFailures(now Times, r storage.Reader, b *timeline.SettleBatch) (marked bool, err error) {
	l, err := d.openPartition(r, b.Partition, b.Group)
	if fault.KindOf(err) == fault.NotFound {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	defer d.dropIfIdle(l)
	for i := range b.Failures {
		f := &b.Failures[i]
		if f.Member == 0 {
			continue
		}
		if holder := l.holderID(f.Position); holder != 0 && holder != f.Member {
			f.Kind = timeline.FailureOutdated
			marked = true
			continue
		}
		// The claim keeps other members from receiving the event while the failure commits.
		m := wire.Member{ID: f.Member}
		claim := wire.Claim{Position: f.Position, Generation: b.Generation, Attempt: f.Attempt}
		absent := func() *session { return d.absentSession(now.Mono, l, m) }
		del, _, err := l.claim(now, r, m, &claim, absent)
		if err != nil {
			return false, err
		}
		if del != nil && del.state == deliverySent && f.Kind == timeline.FailureUntaken {
			del.moveTo(absent(), del.number) // The close of its session would free the attempt number.
		}
	}
	return marked, nil
}

// holderID returns the ID of the member to which an event is in flight, or 0.
func (l *partitionDispatcher) holderID(pos base.Position) uint64 {
	it := l.items[pos]
	if it == nil || it.flight == nil {
		return 0
	}
	return it.flight.session.member.ID
}
