package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Ref identifies an event in a partition, by MessageID and KeyDigest if the ID is set, and
// otherwise by Position. For a rescheduled event, Position can be either its current or its
// original position.
type Ref struct {
	MessageID string
	KeyDigest uint64
	Position  base.Position
	// Undoes marks a cancel by ID from the step that has enqueued the job. It needs KeyedIDLevel.
	Undoes bool
	// AnyKey ignores the key, as a cluster does below KeyedIDLevel. The node that serves a read
	// sets it, so it is not encoded.
	AnyKey bool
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
// replicated current time. It also finds the ended jobs that only their records still know.
func Find(r storage.Reader, id base.PartitionID, clockMS int64, ref *Ref) (f Found, ok bool, err error) {
	p := newPartition(id)
	groups, err := p.liveGroups(r)
	if err != nil {
		return Found{}, false, err
	}
	pos, event, err := p.resolveJob(r, clockMS, ref)
	if err != nil {
		return Found{}, false, err
	}
	if event == nil {
		event, err = p.anyKeptEvent(r, groups, pos)
		if err != nil {
			return Found{}, false, err
		}
	}
	if event == nil {
		return Found{}, false, nil
	}
	size := len(appendEvent(nil, event))
	f.Listed = Listed{Event: *event, Partition: id.Partition, Size: size, State: stateAt(clockMS, pos)}
	f.Groups, err = p.deliveryStates(r, groups, pos)
	return f, err == nil, err
}

func (p *partition) deliveryStates(r storage.Reader, groups []Group, pos base.Position) ([]GroupState, error) {
	var states []GroupState
	for i := range groups {
		s, err := p.deliveryState(r, &groups[i], pos)
		if err != nil {
			return nil, err
		}
		states = append(states, s)
	}
	return states, nil
}

// deliveryState returns the state of the event at pos in group g.
func (p *partition) deliveryState(r storage.Reader, g *Group, pos base.Position) (s GroupState, err error) {
	s = GroupState{Group: g.Group, DeliveryState: Unsettled}
	settled := pos.Compare(g.Cursor) <= 0
	if !settled && g.Acked > 0 {
		_, settled, err = r.Get(p.ackedKey(g.Group, pos))
		if err != nil {
			return s, err
		}
	}
	if !settled {
		return s, nil
	}
	if g.Retrying > 0 {
		e, listed, err := p.readRetry(r, g.Group, pos)
		if err != nil {
			return s, err
		}
		if listed {
			s.DeliveryState = Retried
			s.Failures = e.Failures
			s.NextMS = e.NotBeforeMS
			return s, nil
		}
	}
	s.DeliveryState = Acked
	if g.Dead == 0 {
		return s, nil
	}
	dead, err := p.hasDeadLetter(r, g.Group, pos)
	if err != nil {
		return s, err
	}
	if dead {
		s.DeliveryState = DeadLettered
	}
	return s, nil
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
		id, taken, err := p.findID(r, meta.Buckets, clockMS, ref.name())
		if err != nil {
			return pos, nil, false, err
		}
		if !taken {
			return pos, nil, false, nil
		}
		value, _, err = r.Get(p.eventKey(id.now))
		return id.now, value, true, err
	}
	pos = ref.Position
	if pos.DueMS < 0 {
		return pos, nil, false, nil
	}
	value, ok, err := r.Get(p.eventKey(pos))
	if err != nil {
		return pos, value, false, err
	}
	if ok {
		return pos, value, false, nil
	}
	pos, ok, err = p.movedTo(r, pos.Seq)
	if err != nil {
		return pos, nil, false, err
	}
	if !ok {
		return pos, nil, false, nil
	}
	value, _, err = r.Get(p.eventKey(pos))
	return pos, value, false, err
}
