package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// tombstones is the duty that finishes the large deletes that have committed in the range. It has
// one small command in flight at a time, so that other requests are served in between.
type tombstones struct {
	leader   *leaderState
	inFlight bool
	retryAt  clock.Mono // when to try again after a command has failed
}

// applied implements duty.
func (*tombstones) applied(clock.Mono, *command.Effects) {}

// next implements duty.
func (t *tombstones) next(now clock.Mono) clock.Mono {
	if t.inFlight || t.leader.r.state.SpanLocks.Unwritten() == nil {
		return 0
	}
	return max(now, t.retryAt)
}

// run implements duty. It continues while a backup has paused the range, because the backup waits
// for the span locks to be released.
func (t *tombstones) run(now clock.Mono) {
	l, r := t.leader, t.leader.r
	if t.next(now) != now || l.splitting() || r.holds() && !r.bypassesHold(command.KindTombstones) {
		return
	}
	step, err := command.NextTombstones(r.opts.Engine, r.state.SpanLocks)
	if err != nil {
		r.fatal(fmt.Errorf("range %d cannot read the keys of a large delete: %w", r.id, err))
		return
	}
	t.inFlight = true
	l.proposeInternal(command.Header{Kind: command.KindTombstones}, step, 0, func(res command.Result, err error) {
		if t.inFlight = false; res.Outcome(err) != nil {
			t.retryAt = now.Add(pollInterval)
		}
	})
}
