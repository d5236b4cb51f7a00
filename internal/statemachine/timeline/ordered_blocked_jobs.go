package timeline

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// In an ordered group, a job is blocked while an earlier job of its key is in the retry list, or
// while a dead letter blocks its key. It waits as long as that lasts, but needs an entry of its own
// only once the cursor must pass it: for retention, or for a reset that keeps waiting jobs.

// MaxResetScan is how many events of a partition ReadReset searches for blocked jobs.
const MaxResetScan = 100_000

// keyHeads finds the first retry entry of each ordering key, in one group and partition.
type keyHeads struct {
	r storage.Reader
	p *partition
	g *Group
	// first has the entries that were looked up. For a list without indexes, it is nil or complete.
	first map[uint64]base.Position
	dead  *BlockedKeys
}

func (g *Group) mayHaveBlockedJobs() bool {
	return g.Policy.Mode == Ordered && (g.Retrying > 0 || g.BlockedKeys > 0)
}

// blocks reports whether the job at pos, whose ordering key has the given hash, is blocked.
func (h *keyHeads) blocks(key uint64, pos base.Position) (bool, error) {
	if key == 0 || !h.g.mayHaveBlockedJobs() {
		return false, nil
	}
	if h.dead == nil {
		h.dead = NewBlockedKeys(h.r, h.p.id, h.g)
	}
	if h.dead.Has(key) {
		return true, h.dead.Err()
	}
	if err := h.load(key); err != nil {
		return false, err
	}
	first, ok := h.first[key]
	return ok && first.Compare(pos) < 0, nil
}

func (h *keyHeads) load(key uint64) error {
	if h.first == nil {
		h.first = map[uint64]base.Position{}
		if !h.g.Indexed {
			return ScanRetries(h.r, h.p.id, h.g.Group, func(e Retry) bool {
				h.first[e.KeyHash] = cmp.Or(h.first[e.KeyHash], e.Position)
				return true
			})
		}
	}
	if _, known := h.first[key]; known || !h.g.Indexed {
		return nil
	}
	return ScanRetriesOfKey(h.r, h.p.id, h.g.Group, key, base.Position{}, func(first RetryTurn) bool {
		h.first[key] = first.Position
		return false
	})
}

// scanUnsettled reads at most `limit` events between the cursor and upTo, and passes those that
// hold back the cursor to fn, until it returns false.
func (h *keyHeads) scanUnsettled(upTo base.Position, limit int, fn func(e *Event, blocked bool) bool) (err error) {
	if upTo.Compare(h.g.Cursor) <= 0 {
		return nil
	}
	w, err := h.p.events(h.r, h.g.Cursor, upTo)
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	for ; w.ok && limit > 0; w.next() {
		limit--
		e, ok, err := h.unsettled(w)
		if err != nil {
			return err
		}
		if !ok {
			continue
		}
		blocked, err := h.blocks(KeyHash(e.OrderingKey), w.at)
		if err != nil {
			return err
		}
		if !fn(&e, blocked) {
			return nil
		}
	}
	return nil
}

// unsettled returns the iterator's event; ok is false if it does not hold back the cursor.
func (h *keyHeads) unsettled(w *positions) (e Event, ok bool, err error) {
	passed, err := Passed(h.r, h.p.id, h.g, w.at)
	if err != nil {
		return e, false, err
	}
	if passed {
		return e, false, nil
	}
	value, err := w.value()
	if err != nil {
		return e, false, err
	}
	e, err = decodeEvent(w.at, value)
	return e, !e.Flags.Withdrawn(), err
}

// blockedJobs returns new retry entries for the blocked jobs among the first `limit` events between
// a group's cursor and upTo.
func (p *partition) blockedJobs(r storage.Reader, g *Group, upTo base.Position, limit int) (list []Retry, err error) {
	if !g.mayHaveBlockedJobs() {
		return nil, nil
	}
	heads := keyHeads{r: r, p: p, g: g}
	err = heads.scanUnsettled(upTo, limit, func(e *Event, blocked bool) bool {
		if blocked {
			entry := Retry{Position: e.Position, KeyHash: KeyHash(e.OrderingKey)}
			entry.IDHash = KeyHash([]byte(e.MessageID))
			list = append(list, entry)
		}
		return true
	})
	return list, err
}

// retentionPassesBlockedJobs reports whether sweeps set a group's blocked jobs aside. They never
// fill a retry list that a user has limited, because the group would stop.
func retentionPassesBlockedJobs(topic *base.TopicPolicy, g *Group) bool {
	return g.mayHaveBlockedJobs() && !g.Policy.LimitsRetries() && !topic.RetentionHard
}

// blockedCursors returns when retention will next reach a blocked job that holds back a cursor.
func (l *sweepProbe) blockedCursors() (atMS int64, err error) {
	for i := range l.groups {
		g := &l.groups[i]
		if !l.rules.keepJobs || !retentionPassesBlockedJobs(l.policy, g) {
			continue
		}
		upTo, err := l.p.immutableUpTo(l.r, endOf(l.clockMS))
		if err != nil {
			return 0, err
		}
		first, err := l.p.blockedJobs(l.r, g, upTo, 1)
		if err != nil {
			return 0, err
		}
		switch {
		case len(first) == 0:
			continue
		case l.meta.expiry(l.policy, l.groups, l.clockMS).surplusBytes > 0:
			return l.clockMS, nil
		case l.policy.RetentionMS > 0:
			atMS = earliest(atMS, l.expiryOf(first[0].Position.DueMS))
		}
	}
	return atMS, nil
}

// setAsideBlocked moves a group's cursor past the blocked jobs at which retention would stop.
func (s *sweeper) setAsideBlocked(g *Group, x *expiry) error {
	if !s.rules.keepJobs || !retentionPassesBlockedJobs(s.policy, g) || s.budgetSpent() {
		return nil
	}
	expiredMS := x.beforeMS
	if x.surplusBytes > 0 {
		expiredMS = s.clockMS
	}
	upTo, err := s.p.immutableUpTo(s.v, endOf(expiredMS))
	if err != nil {
		return err
	}
	batch := SettleBatch{Partition: s.p.id, Group: g.Group, Generation: g.Generation}
	heads := keyHeads{r: s.v, p: s.p, g: g}
	err = heads.scanUnsettled(upTo, s.events, func(e *Event, blocked bool) bool {
		if !blocked {
			return false
		}
		batch.Failures = append(batch.Failures, Failure{Position: e.Position, Kind: FailureAside})
		s.result.SetAside = append(s.result.SetAside, JobAt{GroupPartition{s.p.id, g.Group}, e.Position})
		s.charge(len(e.Payload))
		return !s.budgetSpent()
	})
	if err != nil {
		return err
	}
	t := newSettler(s.Env, s.p, g)
	t.mayHaveLocks = false // A prepared ack does not stop retention. Its commit deletes the entry.
	if err := t.settle(&batch, make([]Outcome, batch.Len())); err != nil {
		return err
	}
	*g = t.g
	return nil
}
