package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A job has lapsed if it is past its expiry, but no leader has reached it yet, because its group is
// paused or its members are absent or busy. It will never start, so it must not count as waiting.

// lapseDelayMS is how long after its expiry a job without an assignment is certain not to be
// running. A leader records a delivery only after some time, and may first have to be elected.
const lapseDelayMS = 10_000

// lapse is how a job will end once a leader reaches it.
type lapse uint8

const (
	notLapsed lapse = iota
	willDie         // it has failed before
	willExpire
)

// futureGroup stands for the first group of a topic that has none yet. No record has this ID.
const futureGroup base.GroupID = math.MaxUint64

// lapseOf returns what holds for an event in all the given groups, by its expiry before a time.
func (p *partition) lapseOf(r storage.Reader, groups []Group, e *Event, beforeMS int64) (lapse, error) {
	if e.Flags.Withdrawn() {
		return notLapsed, nil
	}
	if len(groups) == 0 {
		groups = []Group{{Group: futureGroup}}
	}
	all := willExpire
	for i := range groups {
		one, err := p.lapseInGroup(r, &groups[i], e, beforeMS)
		if err != nil {
			return notLapsed, err
		}
		all = min(all, one)
	}
	return all, nil
}

func (p *partition) lapseInGroup(r storage.Reader, g *Group, e *Event, beforeMS int64) (lapse, error) {
	expiryMS, err := ExpiryMS(r, p.id, g.Group, e)
	if err != nil || expiryMS == 0 || expiryMS >= beforeMS {
		return notLapsed, err
	}
	state, err := p.deliveryState(r, g, e.Position)
	if err != nil || !state.isOpen() {
		return notLapsed, err
	}
	_, assigned, err := r.Get(p.assignmentKey(g.Group, e.Position))
	if err != nil || assigned {
		return notLapsed, err
	}
	entry, _, err := p.readRetry(r, g.Group, e.Position)
	if err != nil || entry.Replayed {
		return notLapsed, err
	}
	if entry.Taken() > 0 {
		return willDie, nil
	}
	return willExpire, nil
}

// supplants reports whether a new event must cancel the job with its name, because that has lapsed
// and neither of the two would run. If it has only just started, the new one waits for its end.
func (a *publisher) supplants(e *NewEvent, groups []Group, holder *Event) (bool, error) {
	if e.Replace || enqueueOf(e.Headers).isRetryOf(enqueueOf(holder.Headers)) {
		return false, nil
	}
	end, err := a.p.lapseOf(a.v, groups, holder, a.clockMS)
	// A dead job, too, leaves its ID only to a unique one.
	return end == willExpire || (end == willDie && e.UniqueWhileUnfinished), err
}

// recordLapse keeps a supplanted job among the expired ones. The caller must then cancel it.
func (e *editor) recordLapse(pos base.Position) error {
	if !e.rules.jobHeaders {
		return nil
	}
	ev, err := e.eventAt(pos)
	if err != nil || ev == nil {
		return err
	}
	groups, err := e.p.liveGroups(e.v)
	if err != nil {
		return err
	}
	for _, g := range groups {
		end, err := e.p.lapseOf(e.v, []Group{g}, ev, e.clockMS)
		if err != nil {
			return err
		}
		if end != willExpire {
			continue
		}
		s := newSettler(e.Env, e.p, &g)
		if err := s.recordExpiry(ev); err != nil {
			return err
		}
		if err := e.p.writeGroup(e.v, &s.g); err != nil {
			return err
		}
	}
	return nil
}
