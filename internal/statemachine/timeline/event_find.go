package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Ref identifies an event in a partition, by MessageID if that is set, and otherwise by Position.
// For a rescheduled event, Position can be either its current or its original position.
type Ref struct {
	MessageID string
	Position  base.Position
}

// Found is an event together with its delivery state in each group.
type Found struct {
	Listed
	Groups []GroupState
}

// GroupState is the delivery state of an event in one group.
type GroupState struct {
	Group         base.GroupID
	DeliveryState DeliveryState
	Failures      uint32 // failures so far, if the state is Retried
	NextMS        int64  // earliest time of the next delivery, if the state is Retried
}

// DeliveryState is the state of an event in a group. The values are sent between nodes; never
// renumber them.
type DeliveryState uint8

// These are the states that an event can have in a consumer group.
const (
	Unsettled    DeliveryState = 1 // not delivered yet, or a group member is processing it
	Acked        DeliveryState = 2
	Retried      DeliveryState = 3 // in the retry list, so it will be delivered again
	DeadLettered DeliveryState = 4 // in the dead-letter queue
)

// Find returns the event that ref identifies; ok is false if there is none. clockMS is the range's
// replicated current time.
func Find(r storage.Reader, id base.PartitionID, clockMS int64, ref *Ref) (f Found, ok bool, err error) {
	p := newPartition(id)
	pos, value, _, err := p.findJob(r, clockMS, ref)
	if value == nil || err != nil {
		return Found{}, false, err
	}
	f.Listed = Listed{Partition: id.Partition, Size: len(value), State: stateAt(clockMS, pos)}
	if f.Event, err = decodeEvent(pos, value); err != nil {
		return Found{}, false, err
	}
	groups, err := p.liveGroups(r)
	if err != nil {
		return Found{}, false, err
	}
	for i := range groups {
		s, err := p.deliveryState(r, &groups[i], pos)
		if err != nil {
			return Found{}, false, err
		}
		f.Groups = append(f.Groups, s)
	}
	return f, true, nil
}

// deliveryState returns the state of the event at pos in group g.
func (p *partition) deliveryState(r storage.Reader, g *Group, pos base.Position) (s GroupState, err error) {
	s = GroupState{Group: g.Group, DeliveryState: Unsettled}
	settled := pos.Compare(g.Cursor) <= 0
	if !settled && g.Acked > 0 {
		_, settled, err = r.Get(p.ackedKey(g.Group, pos))
	}
	if !settled || err != nil {
		return s, err
	}
	if g.Retrying > 0 {
		if e, failed, err := p.readRetry(r, g.Group, pos); failed || err != nil {
			s.DeliveryState, s.Failures, s.NextMS = Retried, e.Failures, e.NotBeforeMS
			return s, err
		}
	}
	s.DeliveryState = Acked
	if g.Dead == 0 {
		return s, nil
	}
	dead, err := p.hasDeadLetter(r, g.Group, pos)
	if dead {
		s.DeliveryState = DeadLettered
	}
	return s, err
}

// hasDeadLetter reports whether a group's dead letters include the event at pos.
func (p *partition) hasDeadLetter(r storage.Reader, g base.GroupID, pos base.Position) (found bool, err error) {
	indexed, err := firstUnder(r, append(p.groupPrefix(keys.FamilyDead, g), byEvent))
	if err != nil {
		return false, err
	}
	if indexed != nil {
		letters, err := p.copies(r, g, pos.Seq)
		return len(letters) > 0, err
	}
	// A range below feature level 3 has no index.
	err = ScanDead(r, p.id, g, 0, func(d DeadLetter) bool {
		found = d.Event.Position == pos
		return !found
	})
	return found, err
}

// find returns the position and the encoded value of the event that ref identifies. If there is no
// such event, `value` is nil. The third result, `taken`, is true if ref.MessageID is still reserved
// for deduplication. An ID can stay reserved after its event has been deleted.
func (p *partition) find(
	r storage.Reader, clockMS int64, ref *Ref,
) (pos base.Position, value []byte, taken bool, err error) {
	if ref.MessageID != "" {
		meta, _, err := p.readMeta(r)
		if err != nil {
			return pos, nil, false, err
		}
		id, taken, err := p.findID(r, meta.Buckets, clockMS, ref.MessageID)
		if !taken || err != nil {
			return pos, nil, false, err
		}
		value, _, err = r.Get(p.eventKey(id.now))
		return id.now, value, true, err
	}
	if pos = ref.Position; pos.DueMS < 0 {
		return pos, nil, false, nil
	}
	value, ok, err := r.Get(p.eventKey(pos))
	if ok || err != nil {
		return pos, value, false, err
	}
	if pos, ok, err = p.movedTo(r, pos.Seq); !ok || err != nil {
		return pos, nil, false, err
	}
	value, _, err = r.Get(p.eventKey(pos))
	return pos, value, false, err
}

// movedTo looks up a rescheduled event by its original sequence number, and returns its current
// position. ok is false if no event with that sequence number has been rescheduled.
func (p *partition) movedTo(r storage.Reader, first uint64) (pos base.Position, ok bool, err error) {
	value, ok, err := r.Get(p.movedKey(first))
	if !ok || err != nil {
		return pos, false, err
	}
	pos, err = decodeMoved(p.id, value)
	return pos, err == nil, err
}

func decodeMoved(p base.PartitionID, value []byte) (base.Position, error) {
	d := codec.NewReader(value)
	d.Format(movedFormat, "the index entry of a moved event")
	pos := readPosition(&d)
	if err := d.End("the index entry of a moved event"); err != nil {
		return base.Position{}, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return pos, nil
}

// liveGroups returns the groups of the partition that have not been deleted.
func (p *partition) liveGroups(r storage.Reader) (groups []Group, err error) {
	err = p.groups(r, func(g Group) error { groups = append(groups, g); return nil })
	return groups, err
}

// groups calls fn for each group of the partition that has not been deleted, in order of ID. It
// stops at the first error.
func (p *partition) groups(r storage.Reader, fn func(Group) error) (err error) {
	lower := bytes.Clone(p.prefix(keys.FamilyGroup))
	it, err := r.NewIter(lower, base.PrefixEnd(lower))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		id, rest, err := keys.DecodeOrdered(it.Key()[len(lower):])
		if err != nil || len(rest) != 0 {
			return fault.New(fault.Corrupt, "key %x of partition %v is not a valid group key", it.Key(), p.id)
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		g, err := decodeGroup(p.id, base.GroupID(id), value)
		if err != nil {
			return err
		}
		if g.Deleted() {
			continue
		}
		if err := fn(g); err != nil {
			return err
		}
	}
	return it.Error()
}
