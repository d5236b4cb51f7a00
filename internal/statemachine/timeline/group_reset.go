package timeline

import (
	"bytes"
	"cmp"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// ResetEffect describes what resetting a consumer group does in one partition. Again and Skipped
// count only due events, and include those that were cancelled.
type ResetEffect struct {
	Partition base.Partition
	Cursor    base.Position // the group's cursor after the reset
	Again     uint64        // number of events that the group has already processed, and will now receive again
	Skipped   uint64        // number of events that the group has not processed, and will now never receive
	WaitingEffect
}

// WaitingEffect counts the retry entries and blocked jobs that a reset without KeepWaiting removes.
type WaitingEffect struct {
	Dropped uint64 // their events are among the skipped ones
	Woken   uint64 // their events lie after the new cursor, and so are delivered without further delay
}

// needsCopy reports whether a reset must keep a retry entry, because the user asks to receive its
// event, and no cursor can go back below the retention floor.
func (s *Start) needsCopy(e *Retry) bool {
	return e.Kept && s.Rule != StartLatest && e.Position.Compare(s.Behind) > 0
}

// reset updates a group's record and retry list for a reset.
func (p *partition) reset(env Env, g *Group, c *ChangeGroup) error {
	cursor, err := p.start(env.v, env.clockMS, &c.To)
	if err != nil {
		return err
	}
	if c.KeepWaiting {
		if err := p.keepBlockedJobs(env, g, cursor); err != nil {
			return err
		}
	}
	g.Cursor = cursor
	g.Generation++
	g.Acked = 0
	if err := p.unblockAfterCursor(env, g); err != nil {
		return err
	}
	return p.resetRetries(env, g, c)
}

// keepBlockedJobs adds the blocked jobs up to a new cursor to the retry list. The proposer bounds
// this work, with the help of ReadReset.
func (p *partition) keepBlockedJobs(env Env, g *Group, cursor base.Position) error {
	blocked, err := p.blockedJobs(env.v, g, cursor, math.MaxInt)
	if err != nil {
		return err
	}
	s := newSettler(env, p, g)
	s.rules.longLists = true // KeepWaiting implies the rule, even if the range's level lags.
	for i := range blocked {
		if err := s.putRetry(&blocked[i], false); err != nil {
			return err
		}
	}
	*g = s.g
	return nil
}

// resetRetries removes the retry entries that a reset does not keep. g has the new cursor.
func (p *partition) resetRetries(env Env, g *Group, c *ChangeGroup) (err error) {
	keeps := func(e *Retry) bool {
		return e.Position.Compare(g.Cursor) <= 0 && (c.KeepWaiting || c.To.needsCopy(e))
	}
	keepsAny := false
	if c.KeepWaiting || (g.KeptBytes > 0 && c.To.Rule != StartLatest) {
		err = ScanRetries(env.v, p.id, g.Group, func(e Retry) bool {
			keepsAny = keeps(&e)
			return !keepsAny && e.Position.Compare(g.Cursor) < 0
		})
		if err != nil {
			return err
		}
	}
	if !keepsAny {
		g.Retrying = 0
		g.KeptBytes = 0
		g.Indexed = false
		lower := bytes.Clone(p.groupPrefix(keys.FamilyRetry, g.Group))
		return env.v.DeleteRange(lower, base.PrefixEnd(lower))
	}
	s := newSettler(env, p, g)
	var keptUpTo base.Position
	if c.KeepWaiting {
		keptUpTo = g.Cursor
	}
	scanErr := ScanRetriesAfter(env.v, p.id, g.Group, keptUpTo, func(e Retry) bool {
		if !keeps(&e) {
			err = s.removeRetry(e.Position)
		}
		return err == nil
	})
	if err := cmp.Or(err, scanErr); err != nil {
		return err
	}
	*g = s.g
	return nil
}

// GoneMS checks whether a reset reaches back to events that retention has already deleted. If so,
// it returns the due time of the last deleted event. Otherwise it returns 0.
func (e *ResetEffect) GoneMS(to *Start) int64 {
	if to.Rule == StartLatest || to.Behind.Compare(e.Cursor) >= 0 {
		return 0
	}
	return e.Cursor.DueMS
}

// ReadReset computes the effect of resetting a consumer group, without applying the reset. ok is
// false if the group does not exist in the partition. clockMS is the range's replicated current
// time.
func ReadReset(
	r storage.Reader, id base.PartitionID, group base.GroupID, clockMS int64, to *Start,
) (e ResetEffect, ok bool, err error) {
	p := newPartition(id)
	g, ok, err := p.readGroup(r, group)
	if err != nil {
		return e, false, err
	}
	if !ok || g.Deleted() {
		return e, false, nil
	}
	e.Partition = id.Partition
	e.Cursor, err = p.start(r, clockMS, to)
	if err != nil {
		return e, false, err
	}
	// Count the events between the old and the new cursor. Normally, the group has processed
	// exactly the events up to its cursor. Correct the count for two exceptions:
	//   - An event after the old cursor is already processed if it was acked out of order.
	//   - An event in the retry list is still unprocessed, on either side of the old cursor.
	low, high := g.Cursor, e.Cursor
	if high.Compare(low) < 0 {
		low, high = high, low
	}
	between, err := p.between(r, clockMS, low, high)
	if err != nil {
		return e, false, err
	}
	again, skipped := 0, 0
	if e.Cursor == low {
		again = between
	} else {
		skipped = between
	}
	err = AckedAbove(r, id, group, g.Cursor, endOf(math.MaxInt64), func(pos base.Position) bool {
		if pos.Compare(e.Cursor) > 0 {
			again++
		} else {
			skipped--
		}
		return true
	})
	if err != nil {
		return e, false, err
	}
	err = ScanRetries(r, id, group, func(entry Retry) bool {
		if entry.Position.Compare(e.Cursor) > 0 {
			again--
			e.Woken++
		} else if !to.needsCopy(&entry) {
			skipped++
			e.Dropped++
		}
		return true
	})
	if err != nil {
		return e, false, err
	}
	e.Again = uint64(max(again, 0))
	e.Skipped = uint64(max(skipped, 0))
	blocked, err := p.blockedJobs(r, &g, lesser(e.Cursor, endOf(clockMS)), MaxResetScan)
	if err != nil {
		return e, false, err
	}
	e.Dropped += uint64(len(blocked))
	return e, true, nil
}

// between counts the due events whose positions are in the interval (after, upTo].
func (p *partition) between(r storage.Reader, clockMS int64, after, upTo base.Position) (int, error) {
	meta, _, err := p.readMeta(r)
	if err != nil {
		return 0, err
	}
	c := counter{
		Count:   &Count{Filter: Filter{States: Due | Cancelled}, Exact: true},
		r:       r,
		clockMS: clockMS,
		p:       p,
		steps:   make(steps),
	}
	before, err := c.upTo(&meta, after)
	if err != nil {
		return 0, err
	}
	total, err := c.upTo(&meta, upTo)
	return int(total.Events - before.Events), err
}
