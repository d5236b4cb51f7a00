package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// outcomes looks up what each consumer group has done with an event, such as acking or retrying it.
// It serves one partition. The caller must look up events in position order, because the underlying
// iterators only move forward.
type outcomes []outcome

// outcome tracks one consumer group's progress through a partition. It holds the group's cursor, an
// iterator over the acked events, and an iterator over the retry list.
type outcome struct {
	cursor         base.Position
	acked, retries *positions
	dead           map[uint64]bool // sequence numbers of the dead-lettered events
}

// maxDeadSeen limits how many dead letters the method partition.outcomes loads for each group in a
// partition.
const maxDeadSeen = 100_000

// outcomes prepares to look up the delivery states of events whose positions are in the interval
// (after, upTo]. The caller must close the result.
func (p *partition) outcomes(r storage.Reader, after, upTo base.Position) (list outcomes, err error) {
	err = p.groups(r, func(g Group) error {
		list = append(list, outcome{cursor: g.Cursor, acked: &positions{}, retries: &positions{}})
		o := &list[len(list)-1]
		for _, x := range []struct {
			n    uint32
			in   keys.Family
			walk *positions
		}{{g.Acked, keys.FamilyAcked, o.acked}, {g.Retrying, keys.FamilyRetry, o.retries}} {
			if x.n == 0 {
				continue
			}
			w, err := newPositions(r, p.id, p.groupPrefix(x.in, g.Group), after, upTo)
			if err != nil {
				return err
			}
			*x.walk = *w
		}
		if g.Dead > 0 {
			o.dead, err = p.deadEvents(r, g.Group)
		}
		return err
	})
	if err != nil {
		_ = list.Close()
	}
	return list, err
}

// deadEvents returns the sequence numbers of the events in a group's dead-letter queue.
func (p *partition) deadEvents(r storage.Reader, g base.GroupID) (dead map[uint64]bool, err error) {
	lower := append(bytes.Clone(p.groupPrefix(keys.FamilyDead, g)), byEvent)
	it, err := r.NewIter(lower, append(bytes.Clone(lower), byID))
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, it)
	dead = make(map[uint64]bool)
	for ok := it.First(); ok && len(dead) < maxDeadSeen; ok = it.Next() {
		seq, valid := decodeFinalNumber(it.Key()[len(lower):])
		if !valid {
			return nil, fault.New(fault.Corrupt, "key %x of partition %v is not a valid key of the dead letter index",
				it.Key(), p.id)
		}
		dead[seq] = true
	}
	return dead, it.Error()
}

// behind reports whether the cursor of any group is before pos.
func (list outcomes) behind(pos base.Position) bool {
	return slices.ContainsFunc(list, func(o outcome) bool { return o.cursor.Compare(pos) < 0 })
}

// classify adds the event at pos to the counts in `to`. The event counts as Waiting if some group
// has not finished processing it. Otherwise it counts as Dead if it is in some group's dead-letter
// queue. `value` is the event's stored encoding.
func (list outcomes) classify(pos base.Position, value []byte, to *Step) error {
	waits, dead := false, false
	for i := range list {
		o := &list[i]
		o.retries.seek(pos)
		o.acked.seek(pos)
		retrying := o.retries.ok && o.retries.at == pos
		passed := pos.Compare(o.cursor) <= 0 || (o.acked.ok && o.acked.at == pos)
		waits = waits || retrying || !passed
		dead = dead || o.dead[pos.Seq]
	}
	if !waits && !dead {
		return nil
	}
	flags, err := eventFlags(pos, value)
	if err != nil {
		return err
	}
	if flags.Withdrawn() {
		return nil
	}
	if waits {
		to.Waiting++
	} else {
		to.Dead++
	}
	return nil
}

// Close releases the iterators and returns the first error that any of them encountered.
func (list outcomes) Close() (err error) {
	for _, o := range list {
		closeInto(&err, o.acked)
		closeInto(&err, o.retries)
	}
	return err
}
