package replica

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// duty is work that a leader does on its own initiative. Duties run on timers and need no ticks, so
// they are punctual in a quiescent range too.
type duty interface {
	// next returns when the duty needs to run, or 0 if only an applied command can give it work. A
	// time that has passed means at once.
	next(now clock.Mono) clock.Mono
	// run does whatever is due. It is called in every iteration in which the replica takes part, so
	// it must be cheap if nothing is.
	run(now clock.Mono)
	// applied reports the effects of a batch of commands.
	applied(now clock.Mono, fx *command.Effects)
}

// startDuties lists the duties of the leader's range, in the order in which they run.
func (l *leaderState) startDuties(now clock.Mono) {
	l.sweeps.leader, l.guards.leader, l.planner.leader, l.expiry.leader = l, l, l, l
	// The range's replicated clock may be ahead of the timestamp oracle, because the previous
	// leader was allowed to set it up to MaxLeadMS ahead.
	l.firing = firing{leader: l, leadMS: firstLeadMS, clockPassedAt: now.Add(milliseconds(MaxLeadMS + 1))}
	if l.events != nil {
		l.duties = []duty{&l.planner, &l.firing, &l.guards, &l.sweeps, &l.awaited}
	} else {
		l.tombstones.leader = l
		l.duties = []duty{&l.expiry, &l.tombstones}
	}
}

// pollInterval is how often a duty checks again while it waits for something that does not wake the
// replica.
const pollInterval = 100 * time.Millisecond

// paused reports whether the leader must not propose commands of its own at the moment.
func (l *leaderState) paused() bool { return l.splitting() || l.r.holds() }

// nextDuty returns when the first duty needs to run, or 0 for never.
func (l *leaderState) nextDuty(now clock.Mono) (at clock.Mono) {
	for _, d := range l.duties {
		at = earliest(at, d.next(now))
	}
	if at != 0 && l.paused() {
		return max(at, now.Add(pollInterval))
	}
	return at
}
