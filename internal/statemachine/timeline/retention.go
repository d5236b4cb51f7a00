package timeline

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Retention deletes the oldest events of a partition with one range delete. It then raises the
// retention floor, which is the position up to which all events are deleted. Normally, retention
// stops at the lowest cursor, and copies the events in retry lists into their entries. Hard
// retention (TopicPolicy.RetentionHard) deletes unfinished events too.
//
// The partition keeps exact totals of its events and bytes, so retention must know how much it
// deletes. To avoid reading every deleted event, it uses count checkpoints. Each checkpoint stores
// the running totals at one position. Retention reads only the few events after the last checkpoint
// that it can use.

// expiry describes which events of a partition have expired under the topic's age limit or size
// limit.
type expiry struct {
	beforeMS     int64  // events due at or before this Unix time have expired
	surplusBytes uint64 // bytes by which the partition exceeds its size limit
	gone         Sum    // totals of the events that retention has already deleted
}

func (m *Stats) expiry(policy *base.TopicPolicy, groups []Group, clockMS int64) expiry {
	x := expiry{gone: m.Gone}
	if policy.RetentionMS > 0 {
		x.beforeMS = clockMS - policy.RetentionMS
	}
	share := policy.Share(policy.RetentionBytes)
	used := m.used(groups)
	if share > 0 && used > share {
		x.surplusBytes = used - share
	}
	return x
}

// expiry returns which events and records of the open partition have expired.
func (s *sweeper) expiry(groups []Group) expiry {
	return s.meta.expiry(s.policy, groups, s.lead.ClockFor(s.clockMS, s.policy.RetentionMS))
}

// used returns how many bytes count toward the partition's size limits. That is the size of its
// events plus the size of its groups' copies of events, and of its jobs' records.
func (m *Stats) used(groups []Group) uint64 { return m.Bytes + m.jobBytes(groups) }

func (m *Stats) jobBytes(groups []Group) uint64 {
	n := m.SignalBytes
	for i := range groups {
		n += groups[i].DeadBytes + groups[i].KeptBytes + groups[i].RecordBytes
	}
	return n
}

// covers reports whether the event at pos has expired, either by age or because the partition is
// too large. The argument `before` holds the total count and size of all earlier events, including
// deleted events.
func (x *expiry) covers(pos base.Position, before Sum) bool {
	return pos.DueMS <= x.beforeMS || before.Bytes-x.gone.Bytes < x.surplusBytes
}

// retain deletes the events that exceed the topic's retention by age or by size.
func (s *sweeper) retain(groups []Group) error {
	x := s.expiry(groups)
	if x.beforeMS <= 0 && x.surplusBytes == 0 {
		return nil
	}
	for i := range groups {
		if err := s.setAsideBlocked(&groups[i], &x); err != nil {
			return err
		}
	}
	unneeded, err := s.p.unneeded(s.v, &s.meta, groups, s.clockMS)
	if err != nil {
		return err
	}
	settled, err := s.p.immutableUpTo(s.v, endOf(s.clockMS))
	if err != nil {
		return err
	}
	if unneeded.Compare(settled) > 0 {
		unneeded = settled
	}
	at, total, err := s.skipByCheckpoints(&x, unneeded)
	if err != nil {
		return err
	}
	if s.policy.RetentionHard {
		unneeded = settled
	} else if s.rules.keepJobs {
		unneeded = lesser(settled, lowestCursor(groups, s.clockMS))
	}
	at, total, err = s.skipByEvents(&x, at, total, unneeded)
	if err != nil {
		return err
	}
	if at == s.meta.Floor {
		return nil
	}
	pass := s.keepRetries
	if s.policy.RetentionHard {
		pass = s.overtake
	}
	for i := range groups {
		if err := pass(&groups[i], at); err != nil {
			return err
		}
	}
	return s.raiseFloor(at, total)
}

// keepRetries copies events into a group's retry entries, before the floor rises to `to`. The read
// budget bounds this work too, because only skipByEvents passes such events.
func (s *sweeper) keepRetries(g *Group, to base.Position) (err error) {
	if g.Retrying == 0 {
		return nil
	}
	t := newSettler(s.Env, s.p, g)
	t.rules.longLists = false // Copying events maintains a list's indexes, but never builds them.
	scanErr := ScanRetriesAfter(s.v, s.p.id, g.Group, s.meta.Floor, func(entry Retry) bool {
		if entry.Position.Compare(to) > 0 {
			return false
		}
		err = t.keep(&entry)
		return err == nil
	})
	if err := cmp.Or(err, scanErr); err != nil {
		return err
	}
	if t.g == *g {
		return nil
	}
	*g = t.g
	return s.p.writeGroup(s.v, g)
}

// keep gives a retry entry its own copy of its event.
func (s *settler) keep(entry *Retry) error {
	e, ok, err := ReadEvent(s.v, s.p.id, entry.Position)
	if err != nil {
		return err
	}
	if !ok {
		return nil
	}
	entry.Event = string(appendEvent(nil, &e))
	entry.Kept = true
	entry.IDHash = s.idHash(&e)
	return s.putRetry(entry, true)
}

// lowestCursor returns the position up to which all events are due, and behind every cursor.
func lowestCursor(groups []Group, clockMS int64) base.Position {
	lowest := endOf(clockMS)
	for i := range groups {
		lowest = lesser(lowest, groups[i].Cursor)
	}
	return lowest
}

// skipByCheckpoints finds how far retention can delete events without reading them. It uses count
// checkpoints. Each checkpoint stores a position, and the count and size of all events up to that
// position.
//
// The result is a checkpoint at or before the position `limit`. The search stops before any event
// that has index entries, because those entries must be deleted one by one.
func (s *sweeper) skipByCheckpoints(x *expiry, limit base.Position) (at base.Position, total Sum, err error) {
	at = s.meta.Floor
	total = s.meta.Gone
	if limit.Compare(at) <= 0 {
		return at, total, nil
	}
	prefix := len(s.p.prefix(keys.FamilyCountCheckpoint))
	lower := append(bytes.Clone(s.p.checkpointKey(at)), 0)
	it, err := s.v.NewIter(lower, append(s.p.checkpointKey(limit), 0))
	if err != nil {
		return at, total, err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok && !s.budgetSpent(); ok = it.Next() {
		pos, sum, err := s.p.readCheckpoint(it, prefix)
		if err != nil {
			return at, total, err
		}
		expired := pos.DueMS <= x.beforeMS || sum.Bytes-x.gone.Bytes <= x.surplusBytes
		if !expired || sum.Indexed != total.Indexed {
			break
		}
		at = pos
		total = sum
		s.charge(0)
	}
	return at, total, it.Error()
}

// skipByEvents finds expired events by reading them one by one, starting after the position `from`.
// It deletes their index entries, but the caller must delete the events themselves. It stops at
// `limit`, or when the read budget is spent. It returns the position of the last expired event that
// it found. It also returns the count and size of all events up to that position.
func (s *sweeper) skipByEvents(
	x *expiry, from base.Position, total Sum, limit base.Position,
) (_ base.Position, _ Sum, err error) {
	w, err := s.p.events(s.v, from, limit)
	if err != nil {
		return from, total, err
	}
	defer closeInto(&err, w)
	for ; w.ok && !s.budgetSpent() && x.covers(w.at, total); w.next() {
		one, value, err := s.sumOf(w)
		if err != nil {
			return from, total, err
		}
		if one.Indexed > 0 {
			ev, err := decodeEvent(w.at, value)
			if err != nil {
				return from, total, err
			}
			if err := s.unindex(&ev); err != nil {
				return from, total, err
			}
		}
		s.charge(len(value))
		total.add(one)
		from = w.at
	}
	return from, total, nil
}

// raiseFloor deletes all events up to the position `to`, and records that position in meta.Floor.
// It also deletes the count checkpoints, which store running totals, up to that position. The
// argument `total` is the count and size of all events up to `to`, including events deleted
// earlier.
func (s *sweeper) raiseFloor(to base.Position, total Sum) error {
	for _, key := range []func(base.Position) []byte{s.p.eventKey, s.p.checkpointKey} {
		lower := append(bytes.Clone(key(s.meta.Floor)), 0)
		if err := s.v.DeleteRange(lower, append(key(to), 0)); err != nil {
			return err
		}
	}
	s.result.Freed = total
	s.result.Freed.sub(s.meta.Gone)
	s.meta.sub(s.result.Freed)
	s.meta.Gone = total
	s.meta.Floor = to
	return nil
}

// unneeded returns the position up to which all consumer groups have finished with the partition's
// events. Retention is allowed to delete those events.
func (p *partition) unneeded(
	r storage.Reader, meta *Stats, groups []Group, clockMS int64,
) (last base.Position, err error) {
	last = lowestCursor(groups, clockMS)
	for i := range groups {
		g := &groups[i]
		if g.Retrying == 0 {
			continue
		}
		// Skip the retry entries up to meta.Floor. Retention has already deleted their events, and
		// each of those entries has its own copy of the event.
		w, err := newPositions(r, p.id, p.groupPrefix(keys.FamilyRetry, g.Group), meta.Floor, last)
		if err != nil {
			return last, err
		}
		if w.ok {
			last = before(w.at)
		}
		if err := w.Close(); err != nil {
			return last, err
		}
	}
	return last, nil
}
