package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Ref names an event of a partition: by its message id if that is set, else by its position, or by
// its handle.
type Ref struct {
	MessageID string
	Position  base.Position
}

// Found is an event with what became of it in each group.
type Found struct {
	Listed
	Groups []GroupState
}

// GroupState says what became of an event in a group.
type GroupState struct {
	Group         base.GroupID
	DeliveryState DeliveryState
	Failures      uint32 // of a Retried event, so far
	NextMS        int64  // when the group may get a Retried event again
}

// DeliveryState is what became of an event in a group. On the wire between nodes; never renumber.
type DeliveryState uint8

// Standings.
const (
	Unsettled    DeliveryState = 1 // the group does not have it yet, or a member works on it
	Acked        DeliveryState = 2
	Retried      DeliveryState = 3 // in the retry list: the group gets it again
	DeadLettered DeliveryState = 4 // among the dead letters
)

// Find returns the event that ref names; ok is false if there is none. clockMS is the range's
// clock.
func Find(r storage.Reader, id base.PartitionID, clockMS int64, ref *Ref) (f Found, ok bool, err error) {
	p := newPartition(id)
	pos, value, _, err := p.find(r, clockMS, ref)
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

// deliveryState says what became of the event at pos in a group.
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
	if g.Dead > 0 {
		err = ScanDead(r, p.id, g.Group, 0, func(d DeadLetter) bool {
			if d.Event.Position == pos {
				s.DeliveryState = DeadLettered
			}
			return s.DeliveryState == Acked
		})
	}
	return s, err
}

// find returns where the event that ref names stands, and its value; nil if there is none. taken
// says that the message id is taken all the same.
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

// movedTo returns where an event stands that has moved; ok is false if none with this first
// sequence has.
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
	d.Format(movedFormat, "where an event moved")
	pos := readPosition(&d)
	if err := d.End("where an event moved"); err != nil {
		return base.Position{}, decodeError(err, "partition %v", p)
	}
	return pos, nil
}

// liveGroups returns the groups of the partition.
func (p *partition) liveGroups(r storage.Reader) (groups []Group, err error) {
	err = p.groups(r, func(g Group) error { groups = append(groups, g); return nil })
	return groups, err
}

// groups calls fn with every group of the partition that was not deleted, by rising id, until fn
// fails.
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
			return fault.New(fault.Corrupt, "key %x of partition %v holds no group", it.Key(), p.id)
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
