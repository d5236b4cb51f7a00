package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A job has lapsed if it is past its expiry, but no leader has reached it yet, because its group is
// paused or its members are absent or busy. It will never start, so it must not count as waiting.

// lapseDelayMS is how long after its expiry a job without an assignment is certain not to be
// running. A leader records a delivery only after some time, and may first have to be elected.
const lapseDelayMS = 10_000

// lapsed reports whether an event has lapsed in all the given groups before a time.
func (p *partition) lapsed(r storage.Reader, groups []Group, e *Event, beforeMS int64) (bool, error) {
	lifetimeMS := expiresHeader.value(e.Headers)
	if lifetimeMS == 0 || e.Position.DueMS+lifetimeMS >= beforeMS || e.Flags.Withdrawn() {
		return false, nil
	}
	if len(groups) == 0 {
		promised, err := p.hasStartingSignal(r, e)
		return !promised, err
	}
	for i := range groups {
		expires, err := p.expiresAtItsTurn(r, &groups[i], e)
		if err != nil || !expires {
			return false, err
		}
	}
	return true, nil
}

// expiresAtItsTurn reports whether a group will end a late event as expired.
func (p *partition) expiresAtItsTurn(r storage.Reader, g *Group, e *Event) (bool, error) {
	state, err := p.deliveryState(r, g, e.Position)
	if err != nil || !state.isOpen() {
		return false, err
	}
	entry, _, err := p.readRetry(r, g.Group, e.Position)
	if err != nil || entry.Replayed || entry.Taken() > 0 {
		return false, err
	}
	_, assigned, err := r.Get(p.assignmentKey(g.Group, e.Position))
	if err != nil || assigned {
		return false, err
	}
	expiryMS, err := ExpiryMS(r, p.id, g.Group, e)
	return expiryMS != 0, err
}

// lapsedHolder returns the position of the job with a new event's name, if that job has lapsed. The
// publish then cancels it, or neither of the two would run.
func (a *publisher) lapsedHolder(e *NewEvent, groups []Group, holder *Event) (base.Position, error) {
	if e.Replace || enqueueOf(e.Headers).isRetryOf(enqueueOf(holder.Headers)) {
		return base.Position{}, nil
	}
	beforeMS := a.clockMS - lapseDelayMS
	if e.UniqueWhileUnfinished {
		beforeMS = a.clockMS // If the holder has only just started, the new job waits for its end.
	}
	lapsed, err := a.p.lapsed(a.v, groups, holder, beforeMS)
	if err != nil || !lapsed {
		return base.Position{}, err
	}
	return holder.Position, nil
}
