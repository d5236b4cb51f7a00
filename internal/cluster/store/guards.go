package store

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// OpenEvent is an event that is due, but whose guard has not been evaluated yet. A guard is a
// condition on keys that decides whether the event is delivered.
type OpenEvent struct {
	Partition base.PartitionID
	Position  base.Position
	OnlyIf    []byte // the event's guard condition, encoded; see mvcc.Guard
}

// OpenEvents calls fn for each due event in a range whose guard has not been evaluated yet. A guard
// is a condition on keys. OpenEvents stops when fn returns false. It does nothing if this node does
// not lead the range.
//
// A guard must see every write that was made before its event fell due. The range's own clock may
// run ahead of the timestamp oracle. OpenEvents therefore omits an event until the oracle has
// reached the due time too. From then on, no new write can get a timestamp below the due time.
func (s *Store) OpenEvents(r base.RangeID, fn func(OpenEvent) bool) error {
	if v := s.Replica(r); v == nil || !v.Serving {
		return nil
	}
	snapshot := s.opts.Engine.NewSnapshot()
	defer snapshot.Close()
	st, err := stateOf(snapshot, r)
	if err != nil || st.Descriptor.Topic == 0 {
		return err
	}
	from, err := keys.DecodePartition(st.Descriptor.Span.Start)
	if err != nil {
		return err
	}
	dueMS, more := min(st.Clock.Millis(), s.Timestamps().OracleTime()), true
	for id := from; more && st.Descriptor.Span.ContainsKey(keys.Partition(id)); id.Partition++ {
		err := timeline.UndecidedEvents(snapshot, id, dueMS, func(e *timeline.Event) bool {
			more = fn(OpenEvent{Partition: id, Position: e.Position, OnlyIf: e.OnlyIf})
			return more
		})
		if err != nil {
			return err
		}
	}
	return nil
}
